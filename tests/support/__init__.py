"""What several folders of tests use: servers, proxies, contenders, and ways to wait."""

"""A test run of Django takes no lock in the real database.

Only the private ``_TestState`` of Django shows that tests run, and nothing is refused without it.
"""

from tests.support.django_projects import Project, project, server_kind  # noqa: F401

# ruff: noqa: F811 - the fixtures are imported

WITHOUT_TEST_DATABASE = """
class Simple(SimpleTestCase):
    def test_refused(self):
        with self.assertRaisesRegex(fencedlock.ConfigurationError, "has no test database"):
            LOCK.acquire()
"""


def test_a_lock_is_refused_in_a_test_run_without_a_test_database(project: Project) -> None:
    assert "Ran 1 test" in project.run(WITHOUT_TEST_DATABASE, "test", "shop.models")
    assert not project.has_schema()

"""The files that ``FileFence`` keeps next to the file that it protects."""

"""What ``fencedlock doctor`` would report about ``memory://``."""

from fencedlock._core.diagnosis import Diagnosis


class MemoryDiagnosis(Diagnosis):
    """Describes the backend. One with a server also overrides ``errors`` and ``risks``."""

    def describe(self) -> list[str]:
        return ["memory://: locks exclude only the threads and tasks of one process"]

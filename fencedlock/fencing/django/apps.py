"""The configuration of the app ``"fencedlock.fencing.django"``, for INSTALLED_APPS."""

from django.apps import AppConfig

__all__ = ["FencingConfig"]


class FencingConfig(AppConfig):
    """The app whose migration creates the fence table."""

    name: str = "fencedlock.fencing.django"
    label: str = "fencedlock"
    verbose_name: str = "Fences"
    default_auto_field: str = "django.db.models.BigAutoField"

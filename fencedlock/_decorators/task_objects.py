"""Refuses to decorate the task object of a queue, whose workers would never call the decorator."""

import inspect

from fencedlock.errors import ConfigurationError

_TASK_CLASSES = frozenset(
    {
        "celery.app.task.Task",
        "django.tasks.base.Task",
        "dramatiq.actor.Actor",
        "huey.api.TaskWrapper",
        "procrastinate.tasks.Task",
        "taskiq.decor.AsyncTaskiqDecoratedTask",
    }
)


def raise_if_task_object(function: object, name: str) -> None:
    """Raise ConfigurationError for a task, also if other decorators have wrapped it."""
    if _is_task(inspect.unwrap(function, stop=_is_task)):  # type: ignore[arg-type]
        raise ConfigurationError(
            f"the workers would run this task without lock {name!r}, because its queue has "
            "registered the function without the lock's decorator: put that decorator below the "
            "task's decorator, such as @app.task"
        )


def _is_task(value: object) -> bool:
    classes = value.__class__.__mro__  # Celery's lazy task forwards only this attribute.
    return any(f"{cls.__module__}.{cls.__name__}" in _TASK_CLASSES for cls in classes)

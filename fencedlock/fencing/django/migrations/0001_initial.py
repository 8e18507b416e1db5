"""The table of fences."""

from collections.abc import Sequence
from typing import ClassVar

from django.db import migrations, models
from django.db.backends.base.schema import BaseDatabaseSchemaEditor
from django.db.migrations.operations.base import Operation
from django.db.migrations.state import ProjectState

from fencedlock.fencing.django.models import ExactTextField
from fencedlock.fencing.mysql import MySQLFence


class _CreateFenceTable(migrations.CreateModel):
    """On MySQL, the table needs a row format, which a model can't choose."""

    def database_forwards(
        self,
        app_label: str,
        schema_editor: BaseDatabaseSchemaEditor,
        from_state: ProjectState,
        to_state: ProjectState,
    ) -> None:
        connection = schema_editor.connection
        model = to_state.apps.get_model(app_label, self.name)
        if connection.vendor != "mysql":
            super().database_forwards(app_label, schema_editor, from_state, to_state)
        elif self.allow_migrate_model(connection.alias, model):
            schema_editor.execute(MySQLFence().ddl())


class Migration(migrations.Migration):
    """Makes the table that ``DjangoFence()`` uses."""

    initial: ClassVar[bool | None] = True
    dependencies: Sequence[tuple[str, str]] = ()
    operations: Sequence[Operation] = (
        _CreateFenceTable(
            name="Fence",
            fields=[
                ("resource", ExactTextField(max_length=2600, primary_key=True, serialize=False)),
                ("token_number", models.BigIntegerField(db_column="token")),
                ("lock_name", ExactTextField(max_length=2600, null=True)),
                ("raised_at", models.DateTimeField(null=True)),
            ],
            options={"db_table": "fences", "verbose_name": "fence"},
        ),
    )

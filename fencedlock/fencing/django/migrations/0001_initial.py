"""The table of fences."""

from collections.abc import Sequence
from typing import ClassVar

from django.db import migrations, models
from django.db.migrations.operations.base import Operation

from fencedlock.fencing.django.models import ExactTextField


class Migration(migrations.Migration):
    """Makes the table that ``DjangoFence()`` uses."""

    initial: ClassVar[bool | None] = True
    dependencies: Sequence[tuple[str, str]] = ()
    operations: Sequence[Operation] = (
        migrations.CreateModel(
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

"""Writes projects with real migration files, for Django and for Alembic.

The database of each project is ``shop``, on the server that ``PGHOST`` and ``PGPORT`` name. Each
table has five migrations: one creates it, and the others add a column, add an index, alter a
column and add a foreign key.
"""

from contextlib import redirect_stdout
from io import StringIO
from pathlib import Path

from alembic import command
from alembic.config import Config

URL = "postgresql+psycopg:///shop"
TABLES_PER_APP = 6
MIGRATIONS_PER_TABLE = 5

DJANGO_STEPS = [
    (
        "CreateModel('T{table}', [('id', models.AutoField(primary_key=True)),"
        " ('name', models.CharField(max_length=50))])"
    ),
    "AddField('T{table}', 'amount', models.IntegerField(default=0))",
    "AddIndex('T{table}', models.Index(fields=['amount'], name='t{table}_amount'))",
    "AlterField('T{table}', 'name', models.CharField(max_length=200))",
    "AddField('T{table}', 'parent', models.ForeignKey('T{parent}', models.CASCADE, null=True))",
]

ALEMBIC_STEPS = [
    (
        "create_table('t{table}', sa.Column('id', sa.Integer, primary_key=True),"
        " sa.Column('name', sa.String(50)))"
    ),
    "add_column('t{table}', sa.Column('amount', sa.Integer, server_default='0'))",
    "create_index('t{table}_amount', 't{table}', ['amount'])",
    "alter_column('t{table}', 'name', type_=sa.String(200))",
    "add_column('t{table}', sa.Column('parent_id', sa.Integer, sa.ForeignKey('t{parent}.id')))",
]


def _operations(steps: list[str], tables: range) -> list[str]:
    return [step.format(table=table, parent=tables[0]) for table in tables for step in steps]


def write_django_project(folder: Path, tables: int) -> None:
    """Write ``settings.py`` and the apps ``app0``, ``app1`` and so on."""
    apps: list[str] = []
    for first in range(0, tables, TABLES_PER_APP):
        app = f"app{len(apps)}"
        apps.append(app)
        migrations = folder / app / "migrations"
        migrations.mkdir(parents=True)
        (migrations / "__init__.py").touch()
        own_tables = range(first, min(first + TABLES_PER_APP, tables))
        for number, operation in enumerate(_operations(DJANGO_STEPS, own_tables)):
            dependencies = [(app, f"m{number - 1}")] if number else []
            (migrations / f"m{number}.py").write_text(
                "from django.db import migrations, models\n"
                "class Migration(migrations.Migration):\n"
                f"    dependencies = {dependencies}\n"
                f"    operations = [migrations.{operation}]\n"
            )
    (folder / "settings.py").write_text(
        f"INSTALLED_APPS = {['django.contrib.contenttypes', 'django.contrib.auth', *apps]}\n"
        "DATABASES = {'default': {'ENGINE': 'django.db.backends.postgresql', 'NAME': 'shop'}}\n"
    )


def write_alembic_project(folder: Path, tables: int) -> None:
    """Write what ``alembic init migrations`` writes, and the revisions ``m0``, ``m1`` and so on."""
    ini = folder / "alembic.ini"
    with redirect_stdout(StringIO()):
        command.init(Config(ini, stdout=StringIO()), str(folder / "migrations"))
    ini.write_text(ini.read_text().replace("driver://user:pass@localhost/dbname", URL))
    for number, operation in enumerate(_operations(ALEMBIC_STEPS, range(tables))):
        previous = f"m{number - 1}" if number else None
        (folder / "migrations" / "versions" / f"m{number}.py").write_text(
            "import sqlalchemy as sa\n"
            "from alembic import op\n"
            f"revision = 'm{number}'\n"
            f"down_revision = {previous!r}\n"
            "def upgrade():\n"
            f"    op.{operation}\n"
        )

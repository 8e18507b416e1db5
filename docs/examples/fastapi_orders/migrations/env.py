from alembic import context
from fencedlock.contrib.alembic import ignore_lock_tables
from models import DATABASE_URL, Base
from sqlalchemy import NullPool, create_engine

url = context.config.attributes.get("url", DATABASE_URL)  # tests pass a URL

with create_engine(url, poolclass=NullPool).connect() as connection:
    context.configure(
        connection=connection,
        target_metadata=Base.metadata,
        include_schemas=True,
        include_name=ignore_lock_tables(connection),
    )
    with context.begin_transaction():
        context.run_migrations()

DO $fencedlock$
DECLARE
    -- These declarations run with the caller's search path, which resolves the caller's names.
    callers_path pg_catalog.text := pg_catalog.current_setting('search_path');
    root pg_catalog.regclass := '{table}';
    schemas pg_catalog.text[] := {schemas};
    fence_table pg_catalog.text := '{fence_table}'; -- empty if the fence has no table
    with_fence_table pg_catalog.text[];
    check_function pg_catalog.text;
    target pg_catalog.record;
BEGIN
    PERFORM pg_catalog.set_config('search_path', 'pg_catalog, pg_temp', true);
    -- Several processes may do this at once, for example when a service starts.
    PERFORM pg_advisory_xact_lock(hashtext('fencedlock'));
    -- The function belongs in the schema that has the fence's table, or is going to get it. Without
    -- such a table, it belongs with the protected table, so that a copy of that schema gets both.
    IF fence_table = '' THEN
        schemas := ARRAY(
            SELECT nspname FROM pg_class JOIN pg_namespace ON pg_namespace.oid = relnamespace
            WHERE pg_class.oid = root
        );
    END IF;
    schemas := ARRAY(
        SELECT name FROM unnest(schemas) AS name
        WHERE fence_table = '' OR NOT starts_with(name, 'pg_temp')
    );
    with_fence_table := ARRAY(
        SELECT nspname FROM pg_class JOIN pg_namespace ON pg_namespace.oid = relnamespace
        WHERE relname = CAST(fence_table AS name) AND nspname = ANY (schemas)
    );
    IF cardinality(with_fence_table) > 1 THEN
        RAISE EXCEPTION 'the search path has a table % in each of the schemas %',
            fence_table, with_fence_table
            USING ERRCODE = 'ambiguous_alias',
                  HINT = 'Include the schema in the table name of the fence.';
    END IF;
    check_function := format('%I.%I', coalesce(with_fence_table[1], schemas[1]), '{function}');
    BEGIN
        EXECUTE 'CREATE OR REPLACE FUNCTION ' || check_function || $check$() RETURNS trigger
        LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $body$
        DECLARE
            -- The tables in which the transaction has stored a token, each after a comma.
            checked text := current_setting('fencedlock.tables', true);
        BEGIN
            IF current_setting('fencedlock.passed', true)
                IS DISTINCT FROM CAST(txid_current() AS text) THEN
                RAISE EXCEPTION 'table % is protected by fencedlock, and this transaction has '
                    'passed no check', CAST(TG_RELID AS regclass)
                    USING ERRCODE = 'insufficient_privilege',
                          HINT = 'Check the fencing token first in the transaction, with '
                                 'fence.check(connection, token). For manual maintenance, see the '
                                 'PostgreSQL page of the fencedlock documentation.';
            END IF;
            -- A query for each row would slow down bulk writes. The fence's schema is looked up
            -- instead of stored, so that it can be renamed.
            IF TG_LEVEL = 'STATEMENT' AND TG_ARGV[0] <> '' AND checked <> '' THEN
                PERFORM FROM pg_trigger AS t
                    JOIN pg_proc AS p ON p.oid = t.tgfoid
                    JOIN pg_class AS c ON c.relnamespace = p.pronamespace
                        AND c.relname = CAST(TG_ARGV[0] AS name)
                WHERE t.tgrelid = TG_RELID AND t.tgname = TG_NAME
                    AND CAST(c.oid AS text) = ANY (string_to_array(checked, ','));
                IF NOT FOUND THEN
                    RAISE EXCEPTION 'table % is protected by fencedlock, and this transaction has '
                        'checked its token in another fence table', CAST(TG_RELID AS regclass)
                        USING ERRCODE = 'insufficient_privilege',
                              HINT = 'Use the fence table with which protect() was called. '
                                     'If search paths differ, include the schema in its name.';
                END IF;
            END IF;
            RETURN NULL;
        END
        $body$ $check$;
    EXCEPTION WHEN insufficient_privilege THEN
        IF to_regprocedure(check_function || '()') IS NULL THEN
            RAISE;
        END IF; -- otherwise another role has made the function, and it can be used
    END;
    FOR target IN
        WITH RECURSIVE tree AS (
            SELECT CAST(root AS oid) AS oid
            UNION SELECT inhrelid FROM pg_inherits JOIN tree ON inhparent = tree.oid
        )
        SELECT CAST(c.oid AS regclass) AS name, c.relkind, c.oid = root AS is_root
        FROM tree JOIN pg_class AS c ON c.oid = tree.oid ORDER BY is_root
    LOOP
        IF target.relkind NOT IN ('r', 'p') THEN
            IF target.is_root THEN
                RAISE EXCEPTION '% is not a table, and only tables can be protected', target.name
                    USING ERRCODE = 'wrong_object_type';
            END IF;
            CONTINUE;
        END IF;
        IF NOT EXISTS (
            SELECT FROM pg_trigger WHERE tgrelid = target.name AND tgname = 'fencedlock_check'
        ) THEN
            EXECUTE format('CREATE TRIGGER fencedlock_check '
                'BEFORE INSERT OR UPDATE OR DELETE OR TRUNCATE ON %s '
                'FOR EACH STATEMENT EXECUTE FUNCTION %s(%L)',
                target.name, check_function, fence_table);
            EXECUTE format('ALTER TABLE ONLY %s ENABLE ALWAYS TRIGGER fencedlock_check',
                target.name);
        END IF;
        -- PostgreSQL copies only row triggers to partitions that are added later. Therefore the
        -- topmost table gets a row trigger too.
        IF target.is_root THEN
            IF target.relkind = 'p' AND NOT EXISTS (
                SELECT FROM pg_trigger
                WHERE tgrelid = target.name AND tgname = 'fencedlock_check_rows'
            ) THEN
                EXECUTE format('CREATE TRIGGER fencedlock_check_rows '
                    'AFTER INSERT OR UPDATE OR DELETE ON %s '
                    'FOR EACH ROW EXECUTE FUNCTION %s()', target.name, check_function);
                EXECUTE format('ALTER TABLE %s ENABLE ALWAYS TRIGGER fencedlock_check_rows',
                    target.name);
            END IF;
        ELSIF EXISTS (
            SELECT FROM pg_trigger
            WHERE tgrelid = target.name AND tgname = 'fencedlock_check_rows' AND tgparentid = 0
        ) THEN
            -- This partition was protected by itself before. It now gets a copy of the trigger of
            -- the topmost table instead.
            EXECUTE format('DROP TRIGGER fencedlock_check_rows ON %s', target.name);
        END IF;
    END LOOP;
    PERFORM set_config('search_path', callers_path, true);
END
$fencedlock$

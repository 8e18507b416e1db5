DO $fencedlock$
DECLARE
    -- These declarations run with the caller's search path, which resolves the caller's names.
    callers_path pg_catalog.text := pg_catalog.current_setting('search_path');
    root pg_catalog.regclass := '{table}';
    target pg_catalog.record;
BEGIN
    PERFORM pg_catalog.set_config('search_path', 'pg_catalog, pg_temp', true);
    -- Several processes may do this at once, for example when a service starts.
    PERFORM pg_advisory_xact_lock(hashtext('fencedlock'));
    FOR target IN
        WITH RECURSIVE tree AS (
            SELECT CAST(root AS oid) AS oid
            UNION SELECT inhrelid FROM pg_inherits JOIN tree ON inhparent = tree.oid
        )
        SELECT CAST(t.tgrelid AS regclass) AS name, t.tgname,
            CAST(t.tgfoid AS regprocedure) AS check_function
        FROM tree JOIN pg_trigger AS t ON t.tgrelid = tree.oid
        WHERE t.tgname IN ('fencedlock_check', 'fencedlock_check_rows') AND t.tgparentid = 0
    LOOP
        EXECUTE format('DROP TRIGGER %I ON %s', target.tgname, target.name);
        BEGIN
            EXECUTE format('DROP FUNCTION %s', target.check_function);
        EXCEPTION WHEN dependent_objects_still_exist OR insufficient_privilege THEN
            NULL; -- the function still has other triggers, or is owned by another role
        END;
    END LOOP;
    PERFORM set_config('search_path', callers_path, true);
END
$fencedlock$

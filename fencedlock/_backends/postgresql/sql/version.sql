-- The schema and its version. This is the beginning of the block in schema.py.
--
-- format    increases if older clients must no longer use the schema
-- revision  increases with each release that changes any file in this folder
--
-- The version is a view, so that replacing it waits for all transactions that have checked it, and
-- all later ones see the new numbers, whatever their snapshot. Decision 39 gives the reasons.

PERFORM pg_advisory_xact_lock(hashtext('fencedlock'));
PERFORM set_config('client_min_messages', 'warning', true);
-- CREATE SCHEMA IF NOT EXISTS would need the privilege to create schemas even if it exists.
IF NOT EXISTS (SELECT FROM pg_namespace WHERE nspname = 'fencedlock') THEN
    CREATE SCHEMA fencedlock;
END IF;
IF to_regclass('fencedlock.version') IS NULL THEN
    CREATE VIEW fencedlock.version AS SELECT 1 AS format, 1 AS revision;
END IF;

-- This repeats check_format_v1, which a newer schema may not have.
IF (SELECT format FROM fencedlock.version) <> 1 THEN
    RAISE 'the schema fencedlock has format %: upgrade fencedlock',
        (SELECT format FROM fencedlock.version) USING ERRCODE = 'FL005';
END IF;
IF (SELECT revision FROM fencedlock.version) > 1 THEN
    EXIT installation;  -- The newer functions serve this client too, and must not be replaced.
END IF;

-- Raises FL005 if a newer version of fencedlock has converted the schema. Otherwise no conversion
-- can begin before the caller's transaction has ended.
CREATE OR REPLACE FUNCTION fencedlock.check_format_v1() RETURNS void
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    stored integer;
BEGIN
    SELECT format INTO stored FROM fencedlock.version;
    IF stored <> 1 THEN
        RAISE 'the schema fencedlock has format %: upgrade fencedlock', stored
        USING ERRCODE = 'FL005';
    END IF;
END $$;

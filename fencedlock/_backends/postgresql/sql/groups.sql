-- The riders of a group commit that acquire or release an exclusive lock: see group_commit.py.
--
-- Starting a statement costs more than changing a row, so one statement serves all riders whose
-- lock is in its ordinary state. An earlier statement takes their mutexes, so that its snapshot is
-- newer than they are, as in every other operation. The carrier has already called begin_v1.

-- The arguments of acquire_v1 for an exclusive lock, and those of release_v1.
DO $$ BEGIN
    IF to_regtype('fencedlock.acquiring_v1') IS NULL THEN
        CREATE TYPE fencedlock.acquiring_v1 AS (
            key text COLLATE "C", long_name text, claim text, holder text, mode text,
            pause_us text, lease_us bigint, floor bigint, is_durable boolean, waiter_ttl_us bigint,
            bell bigint, min_poll_us bigint, deadline_us bigint, checked_in bigint
        );
        CREATE TYPE fencedlock.releasing_v1 AS (
            key text COLLATE "C", long_name text, claim text, token bigint, tombstone_us bigint,
            successor text, succession_us bigint, is_durable boolean, deadline_us bigint
        );
    END IF;
END $$;

-- The twin of grant_free_v1, for locks without waiters. Returns some replies, by claim.
CREATE OR REPLACE FUNCTION fencedlock.serve_all_v1(p_requests fencedlock.acquiring_v1[])
RETURNS jsonb LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    now_us bigint := fencedlock.now_v1();
    age_us bigint := fencedlock.timeline_age_v1(now_us);
    waits_for_disk boolean := coalesce(current_setting('fencedlock.commit', true), '') = 'durable';
    replies jsonb;
BEGIN
    -- This first look keeps the transaction from holding the mutexes of busy names.
    SELECT jsonb_object_agg(r.claim, CASE
        WHEN waits_for_disk AND l.claim <> r.claim AND l.until_us > now_us THEN 'skipped'
        WHEN l.claim IS NOT NULL OR l.queue_from IS NOT NULL OR l.kind <> 'lock' OR r.mode = 'stay'
            OR r.is_durable AND NOT waits_for_disk OR r.pause_us::bigint > age_us THEN NULL
        WHEN pg_try_advisory_xact_lock(fencedlock.mutex_v1(r.key)) THEN 'has the mutex'
    END) INTO replies
    FROM unnest(p_requests) AS r LEFT JOIN LATERAL (
        SELECT claim, until_us, queue_from, kind FROM fencedlock.locks WHERE key = r.key
        ORDER BY era DESC LIMIT 1
    ) AS l ON true;
    now_us := fencedlock.now_v1();
    WITH request AS MATERIALIZED (
        SELECT *, (
            SELECT ctid FROM fencedlock.locks WHERE key = r.key ORDER BY era DESC LIMIT 1
        ) AS place
        FROM unnest(p_requests) AS r
        WHERE replies ->> claim = 'has the mutex' AND deadline_us >= now_us
    ), updated AS (
        UPDATE fencedlock.locks AS l SET
            token = now_us + ahead_us, claim = r.claim, holder = r.holder, since_us = now_us,
            until_us = now_us + r.lease_us, lease_us = r.lease_us, depth = 1, operation = 0,
            grants = grants + 1, granted_in = NULL
        FROM request AS r, LATERAL (
            SELECT ctid AS place FROM fencedlock.locks WHERE ctid = r.place AND CASE
                WHEN claim IS NULL AND queue_from IS NULL AND kind = 'lock' AND NOT abandoned
                    AND tombstones_until_us < now_us AND grants + 1 < {GRANTS_PER_ROW}
                    AND greatest(token, floor, r.floor) < now_us + ahead_us
                THEN pg_try_advisory_xact_lock(fencedlock.gate_v1(key))
            END
            FOR UPDATE SKIP LOCKED
        ) AS free
        WHERE l.ctid = free.place
        RETURNING l.claim, l.token, l.lease_us
    ), inserted AS (
        INSERT INTO fencedlock.locks (
            key, era, long_name, floor, grants, token, claim, holder, since_us, until_us, lease_us
        )
        SELECT key, now_us, long_name, high_water, 1, now_us, claim, holder, now_us,
            now_us + lease_us, lease_us
        FROM request, (SELECT high_water FROM fencedlock.sweeps ORDER BY due_us DESC LIMIT 1) AS s
        WHERE CASE WHEN place IS NULL AND greatest(high_water, floor) < now_us
            THEN pg_try_advisory_xact_lock(fencedlock.gate_v1(key))
        END
        RETURNING claim, token, lease_us
    )
    SELECT replies || coalesce(
        jsonb_object_agg(claim, concat_ws(' ', 'granted', now_us, token, lease_us, 0)), '{}'
    ) INTO replies FROM (TABLE updated UNION ALL TABLE inserted) AS granted;
    RETURN replies;
END $$;

-- The twin of the ordinary release, for locks without waiters. Returns some replies, by claim.
CREATE OR REPLACE FUNCTION fencedlock.serve_all_v1(p_requests fencedlock.releasing_v1[])
RETURNS jsonb LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    with_mutex fencedlock.releasing_v1[] := ARRAY(
        SELECT r FROM unnest(p_requests) AS r
        WHERE CASE WHEN tombstone_us = 0 AND successor IS NULL AND NOT is_durable
            THEN pg_try_advisory_xact_lock(fencedlock.mutex_v1(key))
        END
    );
    now_us bigint := fencedlock.now_v1();
    replies jsonb;
BEGIN
    WITH released AS (
        UPDATE fencedlock.locks AS l SET
            claim = NULL, abandoned = false, until_us = now_us,
            released = fencedlock.with_release_v1(l.key, released, l.token)
        FROM unnest(with_mutex) AS r, LATERAL (
            SELECT ctid AS place FROM fencedlock.locks WHERE ctid = (
                SELECT ctid FROM fencedlock.locks WHERE key = r.key ORDER BY era DESC LIMIT 1
            ) AND claim = r.claim AND token = r.token AND queue_from IS NULL
            FOR NO KEY UPDATE SKIP LOCKED
        ) AS own
        WHERE l.ctid = own.place
        RETURNING r.claim
    )
    SELECT jsonb_object_agg(claim, 'released'::text) INTO replies FROM released;
    RETURN replies;
END $$;

-- Runs the riders that call p_function, and returns a line with the reply of each. Those that the
-- set has left go through ride_v1. Any other join than a nested loop would read the whole table.
CREATE OR REPLACE FUNCTION fencedlock.ride_all_v1(p_function text, p_requests anyarray) RETURNS text
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp SET lock_timeout = 1 SET jit = off
SET enable_hashjoin = off SET enable_mergejoin = off AS $$
DECLARE
    replies jsonb;
    lines text[];
    reply text;
    r record;
BEGIN
    BEGIN
        replies := fencedlock.serve_all_v1(p_requests);
    EXCEPTION WHEN OTHERS THEN NULL;  -- One by one, only the rider in trouble is skipped.
    END;
    FOREACH r IN ARRAY p_requests LOOP
        reply := nullif(replies ->> r.claim, 'has the mutex');
        IF reply IS NULL THEN
            reply := fencedlock.ride_v1(r.key, format('SELECT fencedlock.%I(%s)', p_function, (
                SELECT string_agg(quote_nullable(value), ', ') FROM json_each_text(to_json(r))
            )), NULL);
        END IF;
        lines := lines || reply;
    END LOOP;
    RETURN array_to_string(lines, chr(10));
END $$;

-- The row of a name: its tokens, how it is stored, and when it is removed.

-- Returns the least next token after one that was issued at p_at_us. Tokens follow the clock, so
-- they do not repeat even if the server has lost its latest grants. After the clock was set back,
-- they rise at half its speed, until the clock has caught up.
CREATE OR REPLACE FUNCTION fencedlock.token_by_clock_v1(
    p_token bigint, p_at_us bigint, p_now_us bigint, p_ahead_us bigint
) RETURNS bigint LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    IF p_token < p_now_us + p_ahead_us THEN
        RETURN p_now_us + p_ahead_us;
    END IF;
    RETURN p_token + greatest(p_now_us - p_at_us, 0) / 2;
END $$;

-- Returns the row with the next token, which the caller must save.
CREATE OR REPLACE FUNCTION fencedlock.issue_token_v1(l fencedlock.locks, r fencedlock.request_v1)
RETURNS fencedlock.locks LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    by_clock bigint := fencedlock.token_by_clock_v1(l.token, l.since_us, r.now_us, l.ahead_us);
BEGIN
    l.token := greatest(l.token + 1, l.floor + 1, r.floor + 1, by_clock);
    -- A token that does not come from the clock would be issued again if a crash lost this grant.
    IF r.is_durable OR l.token > by_clock THEN
        PERFORM fencedlock.make_durable_v1();
    END IF;
    l.since_us := r.now_us;
    l.grants := l.grants + 1;
    RETURN l;
END $$;

-- Moves a full column released to the table releases, and trims the table. Returns an empty array.
--
-- Each overtaken grant gets a row of its own, and all other grants share one row. Rows of the same
-- kind therefore never overlap, so the index finds the only one that may contain a given grant.
CREATE OR REPLACE FUNCTION fencedlock.archive_v1(p_key text, p_released bigint[])
RETURNS bigint[] LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    now_us bigint := fencedlock.now_v1();
    last_us bigint := (SELECT max(at_us) FROM fencedlock.releases WHERE key = p_key);
    highest_grant bigint := (
        SELECT last_grant FROM fencedlock.releases WHERE NOT is_overtaken AND key = p_key
        ORDER BY last_grant DESC LIMIT 1
    );
BEGIN
    -- The lower bound skips the deleted rows that an old snapshot keeps in the index.
    DELETE FROM fencedlock.releases
    WHERE key = p_key
        AND at_us BETWEEN last_us - {RELEASES_KEPT_US} AND now_us - {RELEASES_KEPT_US};
    -- The times must differ. They count down, because the next DELETE starts from the highest one.
    INSERT INTO fencedlock.releases (key, at_us, released, last_grant, is_overtaken)
    SELECT p_key, greatest(now_us, last_us + {RELEASES_PER_ROW}) + 1 - row_number() OVER (),
        array_agg(one_grant), max(one_grant), overtaken_grant IS NOT NULL
    FROM unnest(p_released) AS one_grant,
        LATERAL (
            SELECT CASE WHEN one_grant <= highest_grant THEN one_grant END AS overtaken_grant
        ) AS classified
    GROUP BY overtaken_grant
    ON CONFLICT DO NOTHING;
    RETURN '{}';
END $$;

-- Returns the column released after one more release. This function is inlined.
CREATE OR REPLACE FUNCTION fencedlock.with_release_v1(
    p_key text, p_released bigint[], p_grant bigint
) RETURNS bigint[] LANGUAGE sql AS $$
    SELECT pg_catalog.array_append(
        CASE WHEN p_released[{RELEASES_PER_ROW}] IS NULL THEN p_released
            ELSE fencedlock.archive_v1(p_key, p_released) END,
        p_grant
    )
$$;

-- Returns 'repeated' if this grant was released, and otherwise 'lost'. Only this record lets a
-- repeated release count as done.
CREATE OR REPLACE FUNCTION fencedlock.missing_hold_v1(l fencedlock.locks, p_grant bigint)
RETURNS text LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    IF p_grant = ANY (l.released) OR EXISTS (
        SELECT FROM (VALUES (false), (true)) AS kind (is_overtaken), LATERAL (
            SELECT r.released FROM fencedlock.releases AS r
            WHERE r.is_overtaken = kind.is_overtaken AND r.key = l.key AND r.last_grant >= p_grant
            ORDER BY r.last_grant LIMIT 1
        ) AS candidate
        WHERE p_grant = ANY (candidate.released)
    ) THEN
        RETURN 'repeated';
    END IF;
    RETURN 'lost';
END $$;

-- Returns the row of a lock. All its fields are NULL if there is none.
CREATE OR REPLACE FUNCTION fencedlock.load_v1(p_key text, p_now_us bigint)
RETURNS fencedlock.locks LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    l fencedlock.locks;
BEGIN
    SELECT * INTO l FROM fencedlock.locks WHERE key = p_key ORDER BY era DESC LIMIT 1;
    IF l.claim IS NOT NULL AND l.until_us > p_now_us + l.lease_us THEN
        -- The clock was set back. That must not prolong the hold of a process that has died.
        l.until_us := p_now_us + l.lease_us;
        PERFORM fencedlock.save_v1(l);
    END IF;
    RETURN l;
END $$;

-- Stores the row of a lock. Raises lock_not_available if somebody else has locked the row. The
-- caller holds the mutex, so that is no other operation, and there is no telling when it ends.
CREATE OR REPLACE FUNCTION fencedlock.save_v1(l fencedlock.locks) RETURNS void
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    IF l.grants < {GRANTS_PER_ROW} THEN
        -- This sets no key column, so a check with an older snapshot still passes after a renewal.
        UPDATE fencedlock.locks SET
            grants = l.grants, token = l.token, claim = l.claim,
            holder = l.holder, since_us = l.since_us, until_us = l.until_us, lease_us = l.lease_us,
            depth = l.depth, operation = l.operation, abandoned = l.abandoned,
            queue_from = l.queue_from, tombstones_until_us = l.tombstones_until_us,
            granted_in = l.granted_in, kind = l.kind, holders = l.holders, permits = l.permits,
            taken = l.taken, has_writer = l.has_writer, soonest_us = l.soonest_us,
            clients = l.clients, last_limit = l.last_limit, readers_token = l.readers_token,
            abandoned_slots = l.abandoned_slots, released = l.released
        WHERE ctid = (
            SELECT ctid FROM fencedlock.locks WHERE key = l.key AND era = l.era
            FOR NO KEY UPDATE NOWAIT
        );
        RETURN;
    END IF;
    -- While any session keeps a snapshot open, each read has to pass all old versions of a row.
    -- A new row starts without them. Only a grant gets here.
    PERFORM FROM fencedlock.locks WHERE key = l.key AND era = l.era FOR NO KEY UPDATE NOWAIT;
    DELETE FROM fencedlock.locks WHERE key = l.key AND era = l.era;
    l.era := greatest(l.era + 1, fencedlock.now_v1());
    l.grants := 0;
    INSERT INTO fencedlock.locks SELECT l.*;
END $$;

-- Inserts and returns the row of a name that has none.
CREATE OR REPLACE FUNCTION fencedlock.insert_v1(p_key text, p_long_name text)
RETURNS fencedlock.locks LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    l fencedlock.locks;
    now_us bigint := fencedlock.now_v1();
    sweep fencedlock.sweeps;
BEGIN
    SELECT * INTO sweep FROM fencedlock.sweeps ORDER BY due_us DESC LIMIT 1;
    IF sweep.high_water >= now_us THEN
        sweep.high_water := fencedlock.token_by_clock_v1(
            sweep.high_water, sweep.raised_us, now_us, 0
        );
    END IF;
    INSERT INTO fencedlock.locks (key, era, long_name, floor, until_us)
    VALUES (p_key, now_us, p_long_name, coalesce(sweep.high_water, 0), now_us)
    RETURNING * INTO l;
    RETURN l;
END $$;

-- Returns the row as a lock of the requested kind, or unchanged while the name is in use.
CREATE OR REPLACE FUNCTION fencedlock.change_kind_v1(l fencedlock.locks, r fencedlock.request_v1)
RETURNS fencedlock.locks LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    IF NOT fencedlock.fits_v1(l, -1, 0, r.now_us) THEN
        RETURN l;
    ELSIF EXISTS (SELECT FROM fencedlock.admitted_v1(l, NULL)) THEN
        RETURN l;
    ELSIF NOT fencedlock.take_gate_v1(l) THEN
        RETURN l;
    END IF;
    PERFORM FROM fencedlock.locks WHERE key = l.key AND era = l.era FOR UPDATE NOWAIT;  -- grant_v1
    PERFORM fencedlock.remove_waiter_v1(claim) FROM fencedlock.waiters WHERE key = l.key;
    DELETE FROM fencedlock.holders WHERE key = l.key;  -- in case somebody has deleted only the name
    l.queue_from := NULL;
    l.abandoned := coalesce(l.claim <> 'kept', l.abandoned);
    l.abandoned_slots := NULL;
    l.claim := NULL;
    l.kind := r.kind;
    PERFORM fencedlock.save_v1(l);
    RETURN l;
END $$;

-- Removes those of these names that are still idle. The caller holds their mutexes and gates.
-- Returns the highest token of the removed names, or NULL.
CREATE OR REPLACE FUNCTION fencedlock.remove_idle_v1(p_keys text[], p_now_us bigint) RETURNS bigint
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    removed_keys text[];
    highest bigint;
BEGIN
    WITH removed AS (
        DELETE FROM fencedlock.locks WHERE ctid = ANY (ARRAY(
            SELECT ctid FROM fencedlock.locks AS l WHERE key = ANY (p_keys) AND CASE
                WHEN NOT fencedlock.is_idle_v1(l, p_now_us) THEN false
                WHEN p_now_us < (SELECT max(until_us) FROM fencedlock.waiters WHERE key = l.key)
                    THEN false
                ELSE l.holders = 0 OR NOT EXISTS (
                    SELECT FROM fencedlock.holders WHERE key = l.key AND (
                        until_us > p_now_us - {ABANDONED_IDLE_US}
                        OR fencedlock.is_checked_v1(key, token)
                    )
                )
            END
            FOR UPDATE SKIP LOCKED
        ))
        RETURNING key, token
    )
    SELECT array_agg(key), max(token) INTO removed_keys, highest FROM removed;
    DELETE FROM fencedlock.holders WHERE key = ANY (removed_keys);
    DELETE FROM fencedlock.waiters WHERE key = ANY (removed_keys);
    DELETE FROM fencedlock.releases WHERE key = ANY (removed_keys);
    RETURN highest;
END $$;

-- If a pass through the table is due or under way, examines its next names and removes the idle
-- ones. Each step is short, because a caller waits for it.
CREATE OR REPLACE FUNCTION fencedlock.sweep_v1() RETURNS trigger
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    now_us bigint := fencedlock.now_v1();
    sweep fencedlock.sweeps;
    examined integer;
    idle_keys text[];
    highest bigint;
    steps integer := coalesce(nullif(current_setting('fencedlock.sweep_steps', true), ''), '0');
BEGIN
    IF steps >= {SWEEP_STEPS_PER_COMMIT} THEN
        RETURN NULL;
    END IF;
    SELECT * INTO sweep FROM fencedlock.sweeps ORDER BY due_us DESC LIMIT 1;
    -- A sweep is never planned for later than after one pause, unless the clock was set back.
    IF sweep.due_us - now_us BETWEEN 1 AND {SWEEP_PAUSE_US}
        OR NOT pg_try_advisory_xact_lock(fencedlock.mutex_v1('sweep'))
    THEN
        RETURN NULL;
    END IF;
    PERFORM set_config('fencedlock.sweep_steps', (steps + 1)::text, true);
    DELETE FROM fencedlock.sweeps
    WHERE due_us = (
        SELECT due_us FROM fencedlock.sweeps ORDER BY due_us DESC LIMIT 1 FOR UPDATE SKIP LOCKED
    )
    RETURNING * INTO sweep;
    IF NOT FOUND THEN
        IF EXISTS (SELECT FROM fencedlock.sweeps) THEN
            RETURN NULL;  -- Somebody has locked the row.
        END IF;
        sweep := ROW(0, '', 0, 0);
    END IF;
    SELECT count(*), max(key), array_agg(key) FILTER (
        WHERE CASE WHEN is_idle THEN
            pg_try_advisory_xact_lock(fencedlock.mutex_v1(key))
            AND pg_try_advisory_xact_lock(fencedlock.gate_v1(key))
        END
    ) INTO examined, sweep.after_key, idle_keys FROM (
        SELECT key, fencedlock.is_idle_v1(l, now_us) AS is_idle FROM fencedlock.locks AS l
        WHERE key > sweep.after_key ORDER BY key LIMIT {SWEEP_STEP_ROWS}
    ) AS step;
    IF idle_keys IS NOT NULL THEN
        highest := fencedlock.remove_idle_v1(idle_keys, now_us);
    END IF;
    IF highest > sweep.high_water THEN
        sweep.high_water := highest;
        sweep.raised_us := now_us;
    END IF;
    sweep.due_us := now_us;
    IF examined < {SWEEP_STEP_ROWS} THEN  -- the end of the table
        sweep.after_key := '';
        sweep.due_us := now_us + {SWEEP_PAUSE_US};
    END IF;
    INSERT INTO fencedlock.sweeps SELECT sweep.*;
    RETURN NULL;
END $$;

-- The sweep runs whenever a row is inserted, so it keeps up with the new names. It takes mutexes
-- out of order, so it is deferred to the commit, when its transaction waits for no other mutex.
DO $$ BEGIN
    PERFORM FROM pg_trigger WHERE tgrelid = 'fencedlock.locks'::regclass AND tgname = 'sweep';
    IF NOT FOUND THEN
        CREATE CONSTRAINT TRIGGER sweep AFTER INSERT ON fencedlock.locks
        INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION fencedlock.sweep_v1();
    END IF;
END $$;

-- A name is idle some time after its release. If its last hold was abandoned, the next holder
-- should learn that, so it stays longer. A name whose floor was raised above the clock stays.
CREATE OR REPLACE FUNCTION fencedlock.is_idle_v1(l fencedlock.locks, p_now_us bigint)
RETURNS boolean LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    idle_us bigint := p_now_us - l.until_us;
BEGIN
    IF l.claim IS NULL THEN
        idle_us := abs(idle_us);  -- It may have been released while the clock was ahead.
    END IF;
    RETURN l.ahead_us = 0 AND idle_us > CASE
        WHEN coalesce(l.claim <> 'kept', l.abandoned) THEN {ABANDONED_IDLE_US}
        WHEN l.holders > 0 OR l.abandoned_slots IS NOT NULL THEN {ABANDONED_IDLE_US}
        ELSE {IDLE_US}
    END;
END $$;

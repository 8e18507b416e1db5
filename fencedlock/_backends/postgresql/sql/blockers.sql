-- The open transactions that keep a lock from being granted.

-- The number of the advisory lock that a checked transaction holds in shared mode until it ends,
-- and that a grant must get.
CREATE OR REPLACE FUNCTION fencedlock.gate_v1(p_key text) RETURNS bigint LANGUAGE sql AS $$
    SELECT pg_catalog.hashtextextended(p_key COLLATE pg_catalog."C", {GATE_SEED})
$$;

-- The same for one token of a shared lock. The last hold with that token must get it to be removed.
CREATE OR REPLACE FUNCTION fencedlock.token_gate_v1(p_key text, p_token bigint) RETURNS bigint
LANGUAGE sql AS $$
    SELECT pg_catalog.hashtextextended(p_key COLLATE pg_catalog."C", p_token)
$$;

-- Returns true if an open transaction has checked this token of a shared lock. It does not keep the
-- gate, because the gates of thousands of expired holds would overflow the server's table of locks.
CREATE OR REPLACE FUNCTION fencedlock.is_checked_v1(p_key text, p_token bigint) RETURNS boolean
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    is_free boolean;
BEGIN
    is_free := pg_try_advisory_xact_lock(fencedlock.token_gate_v1(p_key, p_token));
    RAISE SQLSTATE 'FL003';  -- Rolling back this block releases its locks.
EXCEPTION WHEN SQLSTATE 'FL003' THEN
    RETURN NOT is_free;
END $$;

-- The open transactions that keep a lock from being granted: those that have passed check_v1, and
-- those that have locked the row outside of an operation. A prepared transaction has no pid.
-- Replacing the view would make acquisitions wait until the end of the migration.
IF to_regclass('fencedlock.blockers') IS NULL THEN
CREATE VIEW fencedlock.blockers AS
WITH held AS MATERIALIZED (
    SELECT *, CASE WHEN locktype = 'advisory' AND objsubid = 1
        THEN CAST(classid AS bigint) << 32 | CAST(objid AS bigint) END AS advisory
    FROM pg_locks
    WHERE granted AND (
        database IS NULL
        OR database = (SELECT oid FROM pg_database WHERE datname = current_database())
    )
)
SELECT l.key, l.token, held.pid
FROM fencedlock.locks AS l JOIN held ON held.advisory = fencedlock.gate_v1(l.key)
WHERE held.mode = 'ShareLock'
UNION
SELECT h.key, h.token, held.pid
FROM fencedlock.holders AS h JOIN held ON held.advisory = fencedlock.token_gate_v1(h.key, h.token)
WHERE held.mode = 'ShareLock'
UNION
SELECT l.key, l.token, held.pid
FROM fencedlock.locks AS l JOIN held ON held.transactionid = l.xmax
WHERE held.pid IN (SELECT pid FROM held WHERE relation = 'fencedlock.locks'::regclass)
    AND NOT EXISTS (  -- An operation holds a mutex.
        SELECT FROM held AS mutex
        WHERE mutex.pid = held.pid AND mutex.advisory IS NOT NULL AND mutex.mode = 'ExclusiveLock'
    );
END IF;

-- Returns true if a transaction has not ended, as far as the caller's snapshot shows.
CREATE OR REPLACE FUNCTION fencedlock.is_open_v1(p_transaction bigint) RETURNS boolean
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    RETURN NOT txid_visible_in_snapshot(p_transaction, txid_current_snapshot());
END $$;

-- Returns each token of a lock that this transaction has checked, and whether no other one has.
CREATE OR REPLACE FUNCTION fencedlock.checks_of_v1(p_key text, p_transaction bigint)
RETURNS TABLE (checked_token bigint, is_alone boolean)
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    RETURN QUERY
    SELECT token, count(*) = 1
    FROM fencedlock.blockers LEFT JOIN pg_locks AS backend
        ON backend.pid = blockers.pid AND backend.mode = 'ExclusiveLock'
        AND backend.transactionid::text = mod(p_transaction, {TRANSACTION_IDS})::text
    WHERE key = p_key
    GROUP BY token HAVING bool_or(backend.transactionid IS NOT NULL);
END $$;

-- Returns true if this transaction is open and has passed check_v1 for a lock, and no other has.
CREATE OR REPLACE FUNCTION fencedlock.is_only_blocker_v1(l fencedlock.locks, p_transaction bigint)
RETURNS boolean LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    IF NOT fencedlock.is_open_v1(p_transaction) THEN
        RETURN false;
    END IF;
    -- A check that comes too late for pg_locks waits for this row lock, and is then refused.
    PERFORM FROM fencedlock.locks WHERE key = l.key AND era = l.era FOR UPDATE NOWAIT;
    RETURN EXISTS (SELECT FROM fencedlock.checks_of_v1(l.key, p_transaction) WHERE is_alone);
END $$;

-- Returns true if this transaction is open, and has checked a read token but no write token.
CREATE OR REPLACE FUNCTION fencedlock.has_only_read_v1(p_key text, p_transaction bigint)
RETURNS boolean LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    RETURN fencedlock.is_open_v1(p_transaction) AND (
        SELECT bool_and(permits = 0) IS TRUE FROM fencedlock.checks_of_v1(p_key, p_transaction)
        JOIN fencedlock.holders ON key = p_key AND token = checked_token
    );
END $$;

-- Terminates the frozen transactions that have checked the token of a hold that ended at
-- p_ended_us. Returns true if that has got the caller the gate. A session counts as frozen in two
-- cases:
--
-- * It has been idle for a lease, and the hold has expired or was released a lease ago.
-- * The server has been waiting for it in a statement, such as COPY, that is at least a lease old,
--   and the hold expired a lease ago.
--
-- This is not SECURITY DEFINER, which would let every user of the locks end other roles' sessions.
CREATE OR REPLACE FUNCTION fencedlock.terminate_frozen_v1(
    p_key text, p_token bigint, p_gate bigint, p_ended_us bigint, p_lease_us bigint,
    p_has_expired boolean
) RETURNS boolean LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    is_long_over boolean := fencedlock.now_v1() > p_ended_us + p_lease_us;
    frozen integer;
    has_signalled boolean := false;
BEGIN
    IF NOT (p_has_expired OR is_long_over) THEN
        RETURN false;
    END IF;
    FOR frozen IN
        SELECT pid FROM fencedlock.blockers JOIN pg_stat_activity USING (pid)
        WHERE key = p_key AND token = p_token AND wait_event_type = 'Client'
            AND state_change < clock_timestamp() - p_lease_us * interval '1 microsecond'
            AND (state <> 'active' OR p_has_expired AND is_long_over)
    LOOP
        BEGIN
            has_signalled := pg_terminate_backend(frozen) OR has_signalled;
        EXCEPTION WHEN insufficient_privilege THEN
            NULL;  -- The idle timeout of check_v1 has to do it, or else an operator.
        END;
    END LOOP;
    -- A session ends a moment later. A caller that tries only once should still get the lock.
    FOR attempt IN 1..{TERMINATION_POLLS} LOOP
        EXIT WHEN NOT has_signalled;
        PERFORM pg_sleep({END_POLL_SECONDS});
        IF pg_try_advisory_xact_lock(p_gate) THEN
            RETURN true;
        END IF;
    END LOOP;
    RETURN false;
END $$;

-- Like terminate_frozen_v1, for the lingering holds of a shared lock. A transaction that has
-- acquired the lock repeatedly is judged by its latest hold, and is left alone while it has the
-- lock again.
CREATE OR REPLACE FUNCTION fencedlock.terminate_lingering_v1(p_key text) RETURNS boolean
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    h fencedlock.holders;
    latest_tokens bigint[];
    has_terminated boolean := false;
BEGIN
    FOR h IN
        SELECT * FROM fencedlock.holders WHERE key = p_key AND (
            state = 'expired' OR state = 'released' AND until_us + lease_us < fencedlock.now_v1()
        )
    LOOP
        latest_tokens := coalesce(latest_tokens, ARRAY(
            SELECT max(token) FROM fencedlock.blockers WHERE key = p_key GROUP BY pid
        ));
        CONTINUE WHEN h.token <> ALL (latest_tokens);
        CONTINUE WHEN EXISTS (
            SELECT FROM fencedlock.holders
            WHERE key = p_key AND state = 'held' AND granted_in IS NOT NULL
                AND (slots && h.slots OR slots = h.slots)
        );
        has_terminated := fencedlock.terminate_frozen_v1(
            h.key, h.token, fencedlock.token_gate_v1(h.key, h.token), h.until_us, h.lease_us,
            h.state = 'expired'
        ) OR has_terminated;
    END LOOP;
    RETURN has_terminated;
END $$;

-- Takes the gate of an exclusive lock that is not held. Returns false if a blocker has it.
CREATE OR REPLACE FUNCTION fencedlock.take_gate_v1(l fencedlock.locks) RETURNS boolean
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    IF pg_try_advisory_xact_lock(fencedlock.gate_v1(l.key)) THEN
        RETURN true;
    ELSIF NOT EXISTS (SELECT FROM fencedlock.blockers WHERE key = l.key) THEN
        -- A sweep or another operation that is ending has freed the mutex before the gate. Waiting
        -- in shared mode would need no scan of pg_locks, but would make the caller a blocker.
        PERFORM pg_advisory_xact_lock(fencedlock.gate_v1(l.key));
        RETURN true;
    ELSIF l.claim = 'kept' THEN  -- The row no longer has the length of the lease.
        RETURN false;
    END IF;
    RETURN fencedlock.terminate_frozen_v1(
        l.key, l.token, fencedlock.gate_v1(l.key), l.until_us, l.lease_us, l.claim IS NOT NULL
    );
END $$;

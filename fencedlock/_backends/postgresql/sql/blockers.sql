-- The open transactions that keep a lock from being granted.

-- The number of the advisory lock that a checked transaction holds in shared mode until it ends,
-- and that a grant must get.
CREATE OR REPLACE FUNCTION fencedlock.gate_v1(p_key text) RETURNS bigint LANGUAGE sql AS $$
    SELECT pg_catalog.hashtextextended(p_key COLLATE pg_catalog."C", 1734440037)
$$;

-- The open transactions that keep a lock from being granted: those that have passed check_v1, and
-- those that have locked the row outside of an operation. A prepared transaction has no pid.
CREATE OR REPLACE VIEW fencedlock.blockers AS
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
SELECT l.key, l.token, held.pid
FROM fencedlock.locks AS l JOIN held ON held.transactionid = l.xmax
WHERE held.pid IN (SELECT pid FROM held WHERE relation = 'fencedlock.locks'::regclass)
    AND NOT EXISTS (  -- An operation holds a mutex.
        SELECT FROM held AS mutex
        WHERE mutex.pid = held.pid AND mutex.advisory IS NOT NULL AND mutex.mode = 'ExclusiveLock'
    );

-- Returns true if a transaction has not ended, as far as the caller's snapshot shows.
CREATE OR REPLACE FUNCTION fencedlock.is_open_v1(p_transaction bigint) RETURNS boolean
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    RETURN NOT txid_visible_in_snapshot(p_transaction, txid_current_snapshot());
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
    RETURN (
        SELECT count(*) = 1 AND bool_or(backend.transactionid IS NOT NULL)
        FROM fencedlock.blockers LEFT JOIN pg_locks AS backend
            ON backend.pid = blockers.pid AND backend.mode = 'ExclusiveLock'
            AND backend.transactionid::text = mod(p_transaction, 4294967296)::text
        WHERE key = l.key
    );
END $$;

-- Terminates the checked transactions of a holder that has frozen, if the lock is not held. Returns
-- true if that has got the caller the gate. A session counts as frozen in two cases:
--
-- * It has been idle for a lease, and the hold has expired or was released a lease ago.
-- * The server has been waiting for it in a statement, such as COPY, that is at least a lease old,
--   and the hold expired a lease ago.
CREATE OR REPLACE FUNCTION fencedlock.terminate_frozen_v1(l fencedlock.locks)
RETURNS boolean LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    now_us bigint := fencedlock.now_v1();
    has_expired boolean := l.claim IS NOT NULL;
    frozen integer;
    has_signalled boolean := false;
BEGIN
    -- The row of a kept lock no longer has the length of the lease.
    IF l.claim = 'kept' OR NOT has_expired AND now_us <= l.until_us + l.lease_us THEN
        RETURN false;
    END IF;
    FOR frozen IN
        SELECT pid FROM fencedlock.blockers JOIN pg_stat_activity USING (pid)
        WHERE key = l.key AND wait_event_type = 'Client'
            AND state_change < clock_timestamp() - l.lease_us * interval '1 microsecond'
            AND (state <> 'active' OR has_expired AND now_us > l.until_us + l.lease_us)
    LOOP
        BEGIN
            has_signalled := pg_terminate_backend(frozen) OR has_signalled;
        EXCEPTION WHEN insufficient_privilege THEN
            NULL;  -- The idle timeout of check_v1 has to do it, or else an operator.
        END;
    END LOOP;
    -- A session ends a moment later. A caller that tries only once should still get the lock.
    FOR attempt IN 1..20 LOOP
        EXIT WHEN NOT has_signalled;
        PERFORM pg_sleep(0.005);
        IF pg_try_advisory_xact_lock(fencedlock.gate_v1(l.key)) THEN
            RETURN true;
        END IF;
    END LOOP;
    RETURN false;
END $$;

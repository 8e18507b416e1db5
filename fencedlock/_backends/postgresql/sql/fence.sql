-- The check of a token in a transaction of the application.

-- Raises serialization_failure if the table has been rewritten since the caller's snapshot. VACUUM
-- FULL and CLUSTER (seen in 15 and 18) forget which changes conflict with FOR KEY SHARE.
CREATE OR REPLACE FUNCTION fencedlock.refuse_rewritten_v1(p_table regclass) RETURNS void
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    PERFORM FROM pg_class WHERE oid = p_table AND relfilenode = pg_relation_filenode(oid);
    IF NOT FOUND THEN
        RAISE 'could not serialize access, because the table of the locks has been rewritten'
        USING ERRCODE = 'serialization_failure';
    END IF;
END $$;

-- Raises insufficient_privilege if the caller can see no row of the table. Every token would
-- otherwise look stale.
CREATE OR REPLACE FUNCTION fencedlock.refuse_hidden_v1(p_table regclass) RETURNS void
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    PERFORM FROM pg_policy WHERE polrelid = p_table;
    IF NOT FOUND AND row_security_active(p_table) THEN
        RAISE 'row-level security hides the rows of table %', p_table
        USING ERRCODE = 'insufficient_privilege';
    END IF;
END $$;

-- Returns the row of a lock as the caller's snapshot shows it. Raises serialization_failure if the
-- lock has been granted since that snapshot. Keeps no lock on the row or on the table: otherwise a
-- VACUUM FULL would wait for the caller's transaction, and all renewals for the VACUUM FULL.
CREATE OR REPLACE FUNCTION fencedlock.load_for_check_v1(p_key text) RETURNS fencedlock.locks
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp
SET enable_seqscan = off SET enable_bitmapscan = off AS $$
DECLARE
    l fencedlock.locks;
BEGIN
    -- This mode conflicts with the FOR UPDATE of a grant, but not with renewals and releases.
    SELECT * INTO l FROM fencedlock.locks WHERE key = p_key ORDER BY era DESC LIMIT 1 FOR KEY SHARE;
    PERFORM fencedlock.refuse_rewritten_v1('fencedlock.locks');
    RAISE SQLSTATE 'FL003';  -- Rolling back this block releases its locks.
EXCEPTION WHEN SQLSTATE 'FL003' THEN
    RETURN l;
END $$;

-- Returns true if the name is a shared lock. Like load_for_check_v1, it keeps no lock on the table.
CREATE OR REPLACE FUNCTION fencedlock.is_shared_v1(p_key text) RETURNS boolean
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp
SET enable_seqscan = off SET enable_bitmapscan = off AS $$
DECLARE
    found_kind text;
BEGIN
    SELECT kind INTO found_kind FROM fencedlock.locks WHERE key = p_key ORDER BY era DESC LIMIT 1;
    RAISE SQLSTATE 'FL003';
EXCEPTION WHEN SQLSTATE 'FL003' THEN
    RETURN coalesce(found_kind <> 'lock', false);
END $$;

-- Like load_for_check_v1, for a shared lock. Returns a hold with this token that was valid at
-- p_seen_us, or NULLs. Raises serialization_failure if all such holds have ended since the
-- snapshot.
CREATE OR REPLACE FUNCTION fencedlock.load_hold_for_check_v1(
    p_key text, p_token bigint, p_seen_us bigint
) RETURNS fencedlock.holders LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp
SET enable_seqscan = off SET enable_bitmapscan = off AS $$
DECLARE
    candidate text;
    h fencedlock.holders;
    has_ended boolean := false;
BEGIN
    FOR candidate IN
        SELECT claim FROM fencedlock.holders
        WHERE key = p_key AND token = p_token AND state = 'held' AND until_us > p_seen_us
        ORDER BY grant_number DESC
    LOOP
        BEGIN  -- This mode conflicts with the DELETE that ends a hold, but not with renewals.
            SELECT * INTO h FROM fencedlock.holders WHERE claim = candidate AND state = 'held'
            FOR KEY SHARE;
            EXIT WHEN FOUND;
        EXCEPTION WHEN serialization_failure THEN
            has_ended := true;  -- Another reader may still have the token.
        END;
    END LOOP;
    IF h.claim IS NULL AND has_ended THEN
        RAISE 'could not serialize access, because the hold has ended since the snapshot'
        USING ERRCODE = 'serialization_failure';
    END IF;
    PERFORM fencedlock.refuse_rewritten_v1('fencedlock.holders');
    RAISE SQLSTATE 'FL003';
EXCEPTION WHEN SQLSTATE 'FL003' THEN
    RETURN h;
END $$;

-- Returns the time with which a check compares a lease.
CREATE OR REPLACE FUNCTION fencedlock.seen_us_v1() RETURNS bigint
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    IF current_setting('transaction_isolation') = 'read committed' THEN
        RETURN fencedlock.now_v1();
    END IF;
    -- At higher levels, the transaction does not see the renewals since its beginning.
    RETURN date_part('epoch', transaction_timestamp()) * {US_PER_SECOND};
END $$;

-- The part of check_v1 for an exclusive lock. Returns two columns of the hold.
CREATE OR REPLACE FUNCTION fencedlock.check_exclusive_v1(
    p_key text, p_token bigint, OUT lease_us bigint, OUT granted_in bigint
) LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    l fencedlock.locks;
    is_held boolean;
BEGIN
    PERFORM pg_advisory_xact_lock_shared(fencedlock.gate_v1(p_key));
    l := fencedlock.load_for_check_v1(p_key);
    is_held := l.claim NOT IN ('kept', 'lost') AND l.until_us > fencedlock.seen_us_v1();
    IF (is_held AND l.token = p_token) IS NOT TRUE THEN
        PERFORM fencedlock.refuse_hidden_v1('fencedlock.locks');
        RAISE 'token % does not hold the lock %', p_token, p_key
        USING ERRCODE = 'FL001',
            DETAIL = CASE WHEN is_held THEN 'held ' ELSE 'free ' END || coalesce(l.token, 0);
    END IF;
    lease_us := l.lease_us;
    granted_in := l.granted_in;
END $$;

-- The part of check_v1 for a shared lock. Returns two columns of the hold.
CREATE OR REPLACE FUNCTION fencedlock.check_shared_v1(
    p_key text, p_token bigint, p_slot integer, OUT lease_us bigint, OUT granted_in bigint
) LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    wanted integer[] := array_remove(ARRAY[p_slot], NULL);
    h fencedlock.holders;
BEGIN
    PERFORM pg_advisory_xact_lock_shared(fencedlock.token_gate_v1(p_key, p_token));
    h := fencedlock.load_hold_for_check_v1(p_key, p_token, fencedlock.seen_us_v1());
    IF (h.slots && wanted OR h.slots = wanted) IS NOT TRUE THEN
        PERFORM fencedlock.refuse_hidden_v1('fencedlock.holders');
        RAISE 'token % does not hold the lock %', p_token, p_key
        USING ERRCODE = 'FL001', DETAIL = coalesce(
            (SELECT 'held ' || max(token) FROM fencedlock.holders
            WHERE key = p_key AND (slots && wanted OR slots = wanted)
                AND state = 'held' AND until_us > fencedlock.seen_us_v1()),
            (SELECT 'free ' || coalesce(max(token), 0) FROM fencedlock.locks WHERE key = p_key)
        );
    END IF;
    lease_us := h.lease_us;
    granted_in := h.granted_in;
END $$;

-- Returns true if every role that may take locks may also see that the caller's session is
-- idle, and terminate it.
CREATE OR REPLACE FUNCTION fencedlock.can_be_terminated_v1() RETURNS boolean
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    RETURN current_setting('track_activities')::boolean AND (
        SELECT bool_and(grantee <> 0 AND pg_has_role(grantee, session_user, 'USAGE')) IS TRUE
        FROM pg_class, aclexplode(coalesce(relacl, acldefault('r', relowner)))
        WHERE oid = 'fencedlock.locks'::regclass AND privilege_type = 'UPDATE'
    );
END $$;

-- Waits for the end of the transaction in which a lock was granted, unless that is the caller's.
-- Raises FL004 instead if it is p_checked_in, which can't end while the caller waits.
CREATE OR REPLACE FUNCTION fencedlock.wait_for_earlier_check_v1(
    p_granted_in bigint, p_checked_in bigint
) RETURNS void LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    WHILE p_granted_in <> txid_current() AND fencedlock.is_open_v1(p_granted_in) LOOP
        IF current_setting('transaction_isolation') <> 'read committed' THEN
            RAISE 'could not serialize access, because the snapshot misses the previous holder'
            USING ERRCODE = 'serialization_failure';
        ELSIF p_granted_in = p_checked_in THEN
            RAISE 'the caller has checked the lock in another transaction' USING ERRCODE = 'FL004';
        END IF;
        PERFORM pg_sleep({END_POLL_SECONDS});
    END LOOP;
END $$;

-- Call this in your own transaction. It raises FL001 unless the token holds the lock, or this slot
-- of a semaphore. Afterwards, nobody whom that hold excludes gets the lock until the transaction
-- has ended. Returns the id of the transaction. For p_checked_in, see acquire_v1.
-- The detail of the error is: held <the holder's token> | free <the last token, or 0>
CREATE OR REPLACE FUNCTION fencedlock.check_v1(
    p_key text, p_token bigint, p_checked_in bigint DEFAULT 0, p_slot integer DEFAULT NULL
) RETURNS bigint LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp SET jit = off AS $$
DECLARE
    hold record;
    own_limit interval := current_setting('idle_in_transaction_session_timeout');
    idle_ms bigint;
BEGIN
    PERFORM fencedlock.check_format_v1();
    IF p_slot IS NOT NULL OR fencedlock.is_shared_v1(p_key) THEN
        hold := fencedlock.check_shared_v1(p_key, p_token, p_slot);
    ELSE
        hold := fencedlock.check_exclusive_v1(p_key, p_token);
    END IF;
    IF hold.granted_in IS NOT NULL THEN
        PERFORM fencedlock.wait_for_earlier_check_v1(hold.granted_in, p_checked_in);
    END IF;
    -- The server can't tell a frozen holder from a slow one, so its limit is generous if a waiter
    -- can tell. It still frees the rows of a frozen holder whose lock nobody wants.
    idle_ms := hold.lease_us / {US_PER_MS} + 1;
    IF fencedlock.can_be_terminated_v1() THEN
        idle_ms := greatest(
            hold.lease_us * {IDLE_TIMEOUT_LEASES} / {US_PER_MS}, {MIN_IDLE_TIMEOUT_MS}
        );
    END IF;
    idle_ms := least(
        idle_ms, nullif(date_part('epoch', own_limit) * {MS_PER_SECOND}, 0), {MAX_IDLE_TIMEOUT_MS}
    );
    PERFORM set_config('idle_in_transaction_session_timeout', idle_ms::text, true);
    PERFORM set_config('fencedlock.passed', txid_current()::text, true);  -- for protect()
    RETURN txid_current();
END $$;

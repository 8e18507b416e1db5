-- The check of a token in a transaction of the application.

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
    -- VACUUM FULL and CLUSTER (seen in 15 and 18) forget which updates were made under FOR UPDATE.
    PERFORM FROM pg_class
    WHERE oid = 'fencedlock.locks'::regclass AND relfilenode = pg_relation_filenode(oid);
    IF NOT FOUND THEN
        RAISE 'could not serialize access, because the table of the locks has been rewritten'
        USING ERRCODE = 'serialization_failure';
    END IF;
    RAISE SQLSTATE 'FL003';  -- Rolling back this block releases its locks.
EXCEPTION WHEN SQLSTATE 'FL003' THEN
    RETURN l;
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
        PERFORM pg_sleep(0.005);
    END LOOP;
END $$;

-- Call this in your own transaction. It raises FL001 unless the token holds the lock. Afterwards,
-- nobody else gets the lock until the transaction has ended. Returns the id of the transaction.
-- The detail of the error is: held <the last token> | free <the last token, or 0>
-- For p_checked_in, see acquire_v1.
CREATE OR REPLACE FUNCTION fencedlock.check_v1(
    p_key text, p_token bigint, p_checked_in bigint DEFAULT 0
) RETURNS bigint LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    l fencedlock.locks;
    is_held boolean;
    seen_us bigint := date_part('epoch', transaction_timestamp()) * 1000000;
    own_limit interval := current_setting('idle_in_transaction_session_timeout');
    idle_ms bigint;
BEGIN
    PERFORM pg_advisory_xact_lock_shared(fencedlock.gate_v1(p_key));
    l := fencedlock.load_for_check_v1(p_key);
    -- At higher levels, the transaction does not see the renewals since its beginning.
    IF current_setting('transaction_isolation') = 'read committed' THEN
        seen_us := fencedlock.now_v1();
    END IF;
    is_held := l.claim NOT IN ('kept', 'lost') AND l.until_us > seen_us;
    IF (is_held AND l.token = p_token) IS NOT TRUE THEN
        RAISE 'token % does not hold the lock %', p_token, p_key
        USING ERRCODE = 'FL001',
            DETAIL = CASE WHEN is_held THEN 'held ' ELSE 'free ' END || coalesce(l.token, 0);
    END IF;
    IF l.granted_in IS NOT NULL THEN
        PERFORM fencedlock.wait_for_earlier_check_v1(l.granted_in, p_checked_in);
    END IF;
    -- The server can't tell a frozen holder from a slow one, so its limit is generous if a waiter
    -- can tell. It still frees the rows of a frozen holder whose lock nobody wants.
    idle_ms := l.lease_us / 1000 + 1;
    IF fencedlock.can_be_terminated_v1() THEN
        idle_ms := greatest(l.lease_us / 100, 300000);
    END IF;
    idle_ms := least(idle_ms, nullif(date_part('epoch', own_limit) * 1000, 0), 2000000000);
    PERFORM set_config('idle_in_transaction_session_timeout', idle_ms::text, true);
    PERFORM set_config('fencedlock.passed', txid_current()::text, true);  -- for protect()
    RETURN txid_current();
END $$;

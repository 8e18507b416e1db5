-- The tables and functions of fencedlock. It is safe to create them again, and in several sessions
-- at once.
--
-- Each operation on a lock is one call of a function, and leaves no state in its session. The names
-- of the functions end in a version, so that clients of two versions can share the tables. Times
-- and durations are in microseconds, and times are counted from 1970 by the server's clock.
--
-- Nothing depends on the caller's search_path. A function sets its own, or qualifies every name if
-- it must stay inlinable. schema.py sets the search_path for this script.
--
-- A waiter gets the lock only by its own request. A notification just tells it to ask.
--
-- A transaction that notifies holds one lock of the whole server until its commit has ended, so it
-- must never wait for the disk or a standby. An operation that needs both does one of the two, and
-- leaves the other to its client. It appends these follow-ups to its reply, each after a tab:
--
--     confirm         call confirm_v1, which makes the operation durable
--     notify <claim>  call notify_v1 for this waiter
--     poll <claim>    this waiter gets no notifications: wake it if it is in your own process

DO $$ BEGIN
    PERFORM pg_advisory_xact_lock(hashtext('fencedlock'));
    PERFORM set_config('client_min_messages', 'warning', true);
    -- CREATE SCHEMA IF NOT EXISTS would need the privilege to create schemas even if it exists.
    IF NOT EXISTS (SELECT FROM pg_namespace WHERE nspname = 'fencedlock') THEN
        CREATE SCHEMA fencedlock;
    END IF;
END $$;

-- One row for each name. The lock is held if the row has a claim and until_us is in the future.
CREATE TABLE IF NOT EXISTS fencedlock.locks (
    key text COLLATE "C",
    era bigint,  -- when the row was inserted; see save_v1
    long_name text,  -- the whole name, if the key is a shortened form of it
    grants integer NOT NULL DEFAULT 0,  -- how many grants this row has seen
    token bigint NOT NULL DEFAULT 0,  -- the last token that was issued, or 0
    floor bigint NOT NULL DEFAULT 0,  -- tokens exceed this; see insert_v1 and raise_floor_v1
    ahead_us bigint NOT NULL DEFAULT 0,  -- how far raise_floor_v1 has put tokens ahead of the clock
    claim text,  -- a claim's id, 'kept', 'lost' or 'detached:<digest>'; NULL after a release
    holder text,  -- the host, process and thread of the claim
    since_us bigint NOT NULL DEFAULT 0,  -- when the lock was granted
    until_us bigint NOT NULL,  -- when the lease ends, or when the lock was released
    lease_us bigint NOT NULL DEFAULT 0,  -- the full length of the lease
    depth integer NOT NULL DEFAULT 1,  -- the holder's reentrancy count
    operation bigint NOT NULL DEFAULT 0,  -- orders the holder's changes of depth and lease_us
    abandoned boolean NOT NULL DEFAULT false,  -- the hold before this claim was not released
    queue_from bigint,  -- no waiter has a lower ticket; NULL only if nobody waits
    tombstones_until_us bigint NOT NULL DEFAULT 0,
    granted_in bigint,  -- a checked transaction that was open at the grant; see grant_v1
    PRIMARY KEY (key, era)
) WITH (fillfactor = 50);  -- leaves room for updates that need no new index entry

-- One row for each waiting claim. A row without a ticket is a tombstone: it refuses the requests of
-- a claim that has ended, which a network or a pooler may still deliver until until_us.
CREATE TABLE IF NOT EXISTS fencedlock.waiters (
    claim text COLLATE "C" PRIMARY KEY,
    key text COLLATE "C" NOT NULL,
    ticket bigint,  -- the order of arrival; a time, because a sequence could be reset
    until_us bigint NOT NULL,  -- when the waiter expires unless it sends a keepalive
    holder text,
    ttl_us bigint,  -- how long each keepalive lasts
    bell bigint,  -- identifies the connection on which its client listens; NULL if it polls
    turn_until_us bigint,  -- until when a waiter that polls keeps its turn
    UNIQUE (key, ticket)
) WITH (fillfactor = 50);

-- One row, with the progress of sweep_v1.
CREATE TABLE IF NOT EXISTS fencedlock.sweeps (
    due_us bigint PRIMARY KEY,
    after_key text COLLATE "C" NOT NULL,
    high_water bigint NOT NULL,  -- the highest token of all rows that were removed
    raised_us bigint NOT NULL  -- when high_water was last raised
);

------------------------------------------------------------------------------------------ helpers

CREATE OR REPLACE FUNCTION fencedlock.now_v1() RETURNS bigint LANGUAGE sql AS $$
    SELECT CAST(
        pg_catalog.date_part('epoch', pg_catalog.clock_timestamp()) OPERATOR(pg_catalog.*) 1000000
        AS bigint
    )
$$;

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

-- The number of the advisory lock that serializes the operations on a name. It is held only until
-- the end of the operation's own transaction.
CREATE OR REPLACE FUNCTION fencedlock.mutex_v1(p_key text) RETURNS bigint LANGUAGE sql AS $$
    SELECT pg_catalog.hashtextextended(p_key COLLATE pg_catalog."C", 1717923427)
$$;

-- The number of the advisory lock that a checked transaction holds in shared mode until it ends,
-- and that a grant must get.
CREATE OR REPLACE FUNCTION fencedlock.gate_v1(p_key text) RETURNS bigint LANGUAGE sql AS $$
    SELECT pg_catalog.hashtextextended(p_key COLLATE pg_catalog."C", 1734440037)
$$;

-- A listening connection holds the advisory lock with the number of its bell. The server releases
-- that lock when the client's process dies.
CREATE OR REPLACE FUNCTION fencedlock.is_listening_v1(p_bell bigint) RETURNS boolean
LANGUAGE sql AS $$
    SELECT p_bell IS NOT NULL AND NOT pg_catalog.pg_try_advisory_xact_lock_shared(p_bell)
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

-- Begins an operation, and waits for the other operations on the same name. Returns the time.
CREATE OR REPLACE FUNCTION fencedlock.begin_v1(p_key text, p_deadline_us bigint) RETURNS bigint
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    ignored text;  -- an assignment is much faster than PERFORM
    spent_us bigint := date_part('epoch', clock_timestamp() - statement_timestamp()) * 1000000;
    patience_ms bigint := (p_deadline_us - fencedlock.now_v1() - spent_us) / 2000;
BEGIN
    IF coalesce(current_setting('fencedlock.commit', true), '') = '' THEN
        -- At a higher level, the snapshot would be older than the mutex.
        IF current_setting('transaction_isolation') <> 'read committed' THEN
            RAISE 'operations on locks need READ COMMITTED' USING ERRCODE = 'FL002';
        END IF;
        ignored := set_config('synchronous_commit', 'off', true);  -- until make_durable_v1
        -- A plan that was made for a tiny table stays in use when the table fills with dead rows.
        ignored := set_config('enable_seqscan', 'off', true);
        ignored := set_config('enable_bitmapscan', 'off', true);
        ignored := set_config('plan_cache_mode', 'force_generic_plan', true);
    END IF;
    -- All operations of a request together wait for half of its time. Its client then learns that
    -- a name is blocked, instead of concluding that the server is down.
    ignored := set_config('lock_timeout', least(greatest(patience_ms, 1), 60000)::text, true);
    ignored := pg_advisory_xact_lock(fencedlock.mutex_v1(p_key))::text;
    RETURN fencedlock.now_v1();
END $$;

-- Runs one operation of a request that has several. Returns its reply, or 'blocked' if somebody
-- has locked what the operation needs. The other operations of the request are not affected.
CREATE OR REPLACE FUNCTION fencedlock.isolate_v1(p_operation text) RETURNS text
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    reply text;
BEGIN
    EXECUTE p_operation INTO reply;
    RETURN reply;
EXCEPTION WHEN lock_not_available THEN
    RETURN 'blocked';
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

-- Makes this transaction wait for the disk, and for the server's synchronous standbys. If it has
-- notified, the follow-up 'confirm' of that operation does the waiting instead.
CREATE OR REPLACE FUNCTION fencedlock.make_durable_v1() RETURNS void
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    ignored text;
BEGIN
    IF current_setting('fencedlock.commit', true) = 'notifies' THEN
        RETURN;
    END IF;
    ignored := set_config('fencedlock.commit', 'durable', true);
    -- If the wait for a standby is cancelled, the commit succeeds, and only a warning tells.
    ignored := set_config('client_min_messages', 'warning', true);
    SET LOCAL synchronous_commit TO DEFAULT;
    IF current_setting('synchronous_commit') = 'off' THEN
        SET LOCAL synchronous_commit TO on;
    END IF;
END $$;

-- Makes this transaction wait until all earlier commits are durable. A transaction that has written
-- nothing does not wait, so this one adds a row and removes it again.
CREATE OR REPLACE FUNCTION fencedlock.confirm_v1() RETURNS void
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp
SET lock_timeout = '2s' SET enable_seqscan = off AS $$
DECLARE
    added tid;
BEGIN
    INSERT INTO fencedlock.waiters (claim, key, until_us) VALUES (txid_current(), '', 0)
    RETURNING ctid INTO added;
    DELETE FROM fencedlock.waiters WHERE ctid = added;
    PERFORM fencedlock.make_durable_v1();
END $$;

-- Tells a waiter that listens to send a request, as soon as this transaction has committed.
CREATE OR REPLACE FUNCTION fencedlock.notify_v1(w fencedlock.waiters) RETURNS void
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    ignored text;
BEGIN
    IF w.bell IS NOT NULL THEN
        ignored := set_config('fencedlock.commit', 'notifies', true);
        ignored := set_config('synchronous_commit', 'off', true);
        ignored := pg_notify('fencedlock_' || w.bell, w.claim)::text;
    END IF;
END $$;

-- Returns the lowest ticket in the queue of a lock, or NULL.
CREATE OR REPLACE FUNCTION fencedlock.first_ticket_v1(l fencedlock.locks) RETURNS bigint
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    IF l.queue_from IS NULL THEN
        RETURN NULL;
    END IF;
    RETURN (
        SELECT ticket FROM fencedlock.waiters WHERE key = l.key AND ticket >= l.queue_from
        ORDER BY ticket LIMIT 1
    );
END $$;

-- Removes a waiter. Like save_v1, this does not wait if somebody else has locked the row.
CREATE OR REPLACE FUNCTION fencedlock.remove_waiter_v1(p_claim text) RETURNS void
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    DELETE FROM fencedlock.waiters WHERE ctid = (
        SELECT ctid FROM fencedlock.waiters WHERE claim = p_claim AND ticket IS NOT NULL
        FOR UPDATE NOWAIT
    );
END $$;

-- Stores the row of a lock. Raises lock_not_available if somebody else has locked the row. The
-- caller holds the mutex, so that is no other operation, and there is no telling when it ends.
CREATE OR REPLACE FUNCTION fencedlock.save_v1(l fencedlock.locks) RETURNS void
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    IF l.grants < 100 THEN
        -- This sets no key column, so a check with an older snapshot still passes after a renewal.
        UPDATE fencedlock.locks SET
            grants = l.grants, token = l.token, claim = l.claim,
            holder = l.holder, since_us = l.since_us, until_us = l.until_us, lease_us = l.lease_us,
            depth = l.depth, operation = l.operation, abandoned = l.abandoned,
            queue_from = l.queue_from, tombstones_until_us = l.tombstones_until_us,
            granted_in = l.granted_in
        WHERE ctid = (
            SELECT ctid FROM fencedlock.locks WHERE key = l.key AND era = l.era
            FOR NO KEY UPDATE NOWAIT
        );
        RETURN;
    END IF;
    -- While any session keeps a snapshot open, each read has to pass all old versions of a row.
    -- A new row starts without them. Only a grant gets here, and it has locked the old row.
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

-- If it is due, examines the next 200 names and removes the idle ones.
CREATE OR REPLACE FUNCTION fencedlock.sweep_v1() RETURNS trigger
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    now_us bigint := fencedlock.now_v1();
    sweep fencedlock.sweeps;
    l fencedlock.locks;
    examined integer := 0;
BEGIN
    SELECT * INTO sweep FROM fencedlock.sweeps ORDER BY due_us DESC LIMIT 1;
    -- A sweep is never planned for more than a minute ahead, unless the clock was set back.
    IF sweep.due_us BETWEEN now_us AND now_us + 60000000
        OR NOT pg_try_advisory_xact_lock(fencedlock.mutex_v1('sweep'))
    THEN
        RETURN NULL;
    END IF;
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
    FOR l IN
        SELECT * FROM fencedlock.locks WHERE key > sweep.after_key
        ORDER BY key LIMIT 200
    LOOP
        examined := examined + 1;
        sweep.after_key := l.key;
        CONTINUE WHEN NOT fencedlock.is_idle_v1(l, now_us);
        CONTINUE WHEN NOT pg_try_advisory_xact_lock(fencedlock.mutex_v1(l.key));
        CONTINUE WHEN NOT pg_try_advisory_xact_lock(fencedlock.gate_v1(l.key));
        SELECT * INTO l FROM fencedlock.locks WHERE key = l.key AND era = l.era
        FOR UPDATE SKIP LOCKED;
        CONTINUE WHEN NOT FOUND OR NOT fencedlock.is_idle_v1(l, now_us);
        CONTINUE WHEN EXISTS (
            SELECT FROM fencedlock.waiters WHERE key = l.key AND until_us > now_us
        );
        DELETE FROM fencedlock.waiters WHERE key = l.key;
        DELETE FROM fencedlock.locks WHERE key = l.key AND era = l.era;
        IF l.token > sweep.high_water THEN
            sweep.high_water := l.token;
            sweep.raised_us := now_us;
        END IF;
    END LOOP;
    IF examined < 200 THEN  -- the end of the table: start again in a minute
        sweep.after_key := '';
        sweep.due_us := now_us + 60000000;
    ELSE
        sweep.due_us := now_us + 20000;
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

-- A name is idle ten minutes after its release. If its last hold was abandoned, the next holder
-- should learn that, so it stays for a week. A name whose floor was raised above the clock stays.
CREATE OR REPLACE FUNCTION fencedlock.is_idle_v1(l fencedlock.locks, p_now_us bigint)
RETURNS boolean LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    idle_us bigint := p_now_us - l.until_us;
BEGIN
    IF l.claim IS NULL THEN
        idle_us := abs(idle_us);  -- It may have been released while the clock was ahead.
    END IF;
    RETURN l.ahead_us = 0 AND idle_us > CASE
        WHEN coalesce(l.claim <> 'kept', l.abandoned) THEN 604800000000
        ELSE 600000000
    END;
END $$;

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

-- Returns the row with a new grant to this claim, which the caller must save. Returns the row
-- unchanged while a transaction that has passed check_v1 is still open. The exception is
-- p_granted_in, the claimant's own transaction, which is_only_blocker_v1 must have confirmed.
CREATE OR REPLACE FUNCTION fencedlock.grant_v1(
    l fencedlock.locks, p_claim text, p_holder text, p_now_us bigint, p_lease_us bigint,
    p_floor bigint, p_is_durable boolean, p_granted_in bigint
) RETURNS fencedlock.locks LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    by_clock bigint := fencedlock.token_by_clock_v1(l.token, l.since_us, p_now_us, l.ahead_us);
BEGIN
    IF p_granted_in IS NULL AND NOT pg_try_advisory_xact_lock(fencedlock.gate_v1(l.key)) THEN
        IF NOT fencedlock.terminate_frozen_v1(l) THEN
            RETURN l;
        END IF;
    END IF;
    -- The row must be locked before the token is written. Otherwise a check with an older snapshot
    -- would still accept the previous token.
    PERFORM FROM fencedlock.locks WHERE key = l.key AND era = l.era FOR UPDATE NOWAIT;
    l.token := greatest(l.token + 1, l.floor + 1, p_floor + 1, by_clock);
    -- A token that does not come from the clock would be issued again if a crash lost this grant.
    IF p_is_durable OR l.token > by_clock THEN
        PERFORM fencedlock.make_durable_v1();
    END IF;
    l.since_us := p_now_us;
    l.abandoned := coalesce(l.claim <> 'kept', l.abandoned);
    l.claim := p_claim;
    l.holder := p_holder;
    l.until_us := p_now_us + p_lease_us;
    l.lease_us := p_lease_us;
    l.depth := 1;
    l.operation := 0;
    l.grants := l.grants + 1;
    l.granted_in := p_granted_in;
    RETURN l;
END $$;

-- Returns the waiter whose turn it is, or NULLs, and removes the expired waiters ahead of it.
-- A waiter that has stopped listening or polling is skipped, but keeps its place until it expires.
CREATE OR REPLACE FUNCTION fencedlock.first_waiter_v1(l fencedlock.locks, p_caller text)
RETURNS fencedlock.waiters LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    now_us bigint := fencedlock.now_v1();
    w fencedlock.waiters;
BEGIN
    FOR w IN
        SELECT * FROM fencedlock.waiters WHERE key = l.key AND ticket >= l.queue_from
        ORDER BY ticket
    LOOP
        IF w.claim = p_caller THEN
            RETURN w;
        ELSIF w.until_us <= now_us THEN
            PERFORM fencedlock.remove_waiter_v1(w.claim);
        -- A turn is never longer than 3 s, unless the clock was set back.
        ELSIF fencedlock.is_listening_v1(w.bell)
            OR w.turn_until_us BETWEEN now_us AND now_us + 3000000
        THEN
            RETURN w;
        END IF;
    END LOOP;
    RETURN NULL;
END $$;

-- Returns the first listening waiter with at least this ticket, if it might sleep for too long to
-- notice a change after p_wait_us. A waiter learns the state of the lock with each keepalive.
CREATE OR REPLACE FUNCTION fencedlock.sleeper_v1(p_key text, p_ticket bigint, p_wait_us bigint)
RETURNS fencedlock.waiters LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    w fencedlock.waiters;
BEGIN
    SELECT * INTO w FROM fencedlock.waiters
    WHERE key = p_key AND ticket >= p_ticket AND until_us > fencedlock.now_v1()
        AND fencedlock.is_listening_v1(bell)
    ORDER BY ticket LIMIT 1;
    RETURN CASE WHEN p_wait_us < w.ttl_us THEN w END;
END $$;

-- Ends an operation that has saved this row. If the lock is free, wakes the waiter whose turn it
-- is. Returns the follow-ups.
CREATE OR REPLACE FUNCTION fencedlock.offer_v1(l fencedlock.locks, p_is_durable boolean)
RETURNS text LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    first fencedlock.waiters;
    wait_us bigint;
BEGIN
    IF l.queue_from IS NOT NULL AND (l.claim IS NULL OR l.until_us <= fencedlock.now_v1()) THEN
        first := fencedlock.first_waiter_v1(l, NULL);
    END IF;
    IF first.claim IS NULL THEN
        IF p_is_durable THEN
            PERFORM fencedlock.make_durable_v1();
        END IF;
        RETURN NULL;
    END IF;
    PERFORM fencedlock.notify_v1(first);
    -- Nobody is notified when a turn or a lease ends. If that can happen soon, the next waiter is
    -- woken too. It then polls until the lock is held, and so learns when the new lease ends.
    wait_us := CASE WHEN first.bell IS NULL THEN 0 ELSE first.ttl_us END;
    IF wait_us < 10000000 THEN  -- No waiter has a longer ttl_us.
        PERFORM fencedlock.notify_v1(fencedlock.sleeper_v1(l.key, first.ticket + 1, wait_us));
    END IF;
    RETURN concat_ws(
        chr(9),
        CASE WHEN first.bell IS NULL THEN 'poll ' || first.claim END,
        CASE WHEN p_is_durable THEN 'confirm' END
    );
END $$;

-- Ends the current hold, and continues like offer_v1.
CREATE OR REPLACE FUNCTION fencedlock.free_v1(
    l fencedlock.locks, p_is_abandoned boolean, p_is_durable boolean
) RETURNS text LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    l.claim := NULL;
    l.abandoned := p_is_abandoned;
    l.until_us := fencedlock.now_v1();
    PERFORM fencedlock.save_v1(l);
    RETURN fencedlock.offer_v1(l, p_is_durable);
END $$;

-- Saves the row with a lease of this length that starts now. Returns the follow-up.
CREATE OR REPLACE FUNCTION fencedlock.set_lease_v1(
    l fencedlock.locks, p_lease_us bigint, p_is_durable boolean
) RETURNS text LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    until_us bigint := fencedlock.now_v1() + p_lease_us;
    sleeper fencedlock.waiters;
BEGIN
    IF p_is_durable THEN
        PERFORM fencedlock.make_durable_v1();
    END IF;
    IF until_us < l.until_us AND l.queue_from IS NOT NULL THEN
        sleeper := fencedlock.sleeper_v1(l.key, l.queue_from, p_lease_us);
    END IF;
    l.until_us := until_us;
    l.lease_us := p_lease_us;
    PERFORM fencedlock.save_v1(l);
    RETURN 'notify ' || sleeper.claim;
END $$;

-- Refuses the requests of a claim until this time. Returns the row, which the caller must save.
CREATE OR REPLACE FUNCTION fencedlock.add_tombstone_v1(
    l fencedlock.locks, p_key text, p_long_name text, p_claim text, p_until_us bigint
) RETURNS fencedlock.locks LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    IF l.key IS NULL THEN
        l := fencedlock.insert_v1(p_key, p_long_name);
    END IF;
    DELETE FROM fencedlock.waiters
    WHERE key = p_key AND ticket IS NULL AND until_us < fencedlock.now_v1();
    INSERT INTO fencedlock.waiters (claim, key, until_us) VALUES (p_claim, p_key, p_until_us)
    ON CONFLICT (claim) DO UPDATE SET ticket = NULL, until_us = p_until_us;
    l.tombstones_until_us := greatest(l.tombstones_until_us, p_until_us);
    RETURN l;
END $$;

-- Returns how long a waiter that gets no notification sleeps. The first waiter polls often, unless
-- the lock has not changed hands for a while. The others poll according to their place.
CREATE OR REPLACE FUNCTION fencedlock.poll_interval_v1(
    l fencedlock.locks, p_ticket bigint, p_min_poll_us bigint
) RETURNS bigint LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    changed_us bigint := CASE WHEN l.claim IS NULL THEN l.until_us ELSE l.since_us END;
    for_idle_us bigint := least((fencedlock.now_v1() - changed_us) / 10, 250000);
    ahead bigint;
BEGIN
    SELECT count(*) INTO ahead FROM (
        SELECT FROM fencedlock.waiters
        WHERE key = l.key AND ticket >= l.queue_from AND ticket < p_ticket LIMIT 200
    ) AS earlier;
    RETURN least(greatest(3000 + 10000 * ahead, for_idle_us, p_min_poll_us), 1500000);
END $$;

--------------------------------------------------------------------------------------- operations

-- A session that compiles one of these functions already waits for a table that somebody has
-- locked, before begin_v1 has run. Their SET clause keeps such sessions from piling up.

-- Requests the lock. A repeated request gets the same grant, or keeps the same place in the queue.
-- p_mode:  'try' does not join the queue. 'join' does. 'stay' keeps a place, but never takes one.
--          'attach' takes over the hold of the owner p_detached.
-- p_checked_in: a transaction in which the claimant has checked an earlier token of the lock, or 0.
-- Returns: granted <now_us> <token> <lease_us> <abandoned>
--          waiting <now_us> <rest of the lease, or 0> <poll interval, or 0> [<owner>]
--          busy <now_us> [<owner>] | gone <now_us> | late <now_us>
CREATE OR REPLACE FUNCTION fencedlock.acquire_v1(
    p_key text, p_long_name text, p_claim text, p_holder text, p_mode text, p_detached text,
    p_lease_us bigint, p_floor bigint, p_is_durable boolean, p_waiter_ttl_us bigint,
    p_bell bigint, p_min_poll_us bigint, p_deadline_us bigint, p_checked_in bigint DEFAULT 0
) RETURNS text LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp SET lock_timeout = '2s' AS $$
DECLARE
    now_us bigint := fencedlock.begin_v1(p_key, p_deadline_us);
    l fencedlock.locks;
    own fencedlock.waiters;
    first fencedlock.waiters;
    is_held boolean;
    own_transaction bigint;
    new_token bigint;
    follow_up text;
    poll_us bigint := 0;
    turn_end_us bigint;
BEGIN
    IF now_us > p_deadline_us THEN
        RETURN 'late ' || now_us;
    END IF;
    -- The ordinary grant is a fast twin of grant_v1, for a released lock whose clock is not behind.
    IF p_mode IN ('try', 'join') THEN
        UPDATE fencedlock.locks SET
            token = now_us + ahead_us,
            claim = p_claim, holder = p_holder, since_us = now_us, until_us = now_us + p_lease_us,
            lease_us = p_lease_us, depth = 1, operation = 0, grants = grants + 1, granted_in = NULL
        WHERE ctid = (
            SELECT ctid FROM fencedlock.locks
            WHERE ctid = (
                SELECT ctid FROM fencedlock.locks WHERE key = p_key ORDER BY era DESC LIMIT 1
            ) AND claim IS NULL AND NOT abandoned AND queue_from IS NULL
                AND tombstones_until_us < now_us AND grants < 99
                AND greatest(token, floor, p_floor) < now_us + ahead_us
            FOR UPDATE SKIP LOCKED
        ) AND pg_try_advisory_xact_lock(fencedlock.gate_v1(p_key))
        RETURNING token INTO new_token;
        IF FOUND THEN
            IF p_is_durable THEN
                PERFORM fencedlock.make_durable_v1();
            END IF;
            RETURN concat_ws(' ', 'granted', now_us, new_token, p_lease_us, 0);
        END IF;
    END IF;

    l := fencedlock.load_v1(p_key, now_us);
    is_held := l.claim IS NOT NULL AND l.until_us > now_us;
    IF l.claim = p_claim THEN
        p_lease_us := greatest(p_lease_us, l.until_us - now_us);
        PERFORM fencedlock.set_lease_v1(l, p_lease_us, p_is_durable);
        RETURN concat_ws(' ', 'granted', now_us, l.token, p_lease_us, l.abandoned::integer);
    END IF;
    IF l.queue_from IS NOT NULL OR l.tombstones_until_us >= now_us THEN
        SELECT * INTO own FROM fencedlock.waiters WHERE claim = p_claim;
        IF FOUND AND own.ticket IS NULL THEN
            RETURN 'gone ' || now_us;
        END IF;
    END IF;
    IF p_mode = 'attach' AND is_held AND l.claim = p_detached THEN
        l.claim := p_claim;
        l.holder := p_holder;
        follow_up := fencedlock.set_lease_v1(l, p_lease_us, p_is_durable);
        RETURN concat_ws(
            chr(9),
            concat_ws(' ', 'granted', now_us, l.token, p_lease_us, l.abandoned::integer),
            follow_up
        );
    END IF;
    IF p_mode IN ('attach', 'stay') AND own.ticket IS NULL THEN
        RETURN 'gone ' || now_us;
    END IF;
    IF l.key IS NULL THEN
        l := fencedlock.insert_v1(p_key, p_long_name);
    END IF;

    -- A claimant whose own transaction blocks the lock goes first, because the queue waits for it.
    IF NOT is_held AND p_checked_in > 0 AND fencedlock.is_only_blocker_v1(l, p_checked_in) THEN
        own_transaction := p_checked_in;
    ELSIF NOT is_held AND own.ticket IS DISTINCT FROM l.queue_from THEN
        first := fencedlock.first_waiter_v1(l, p_claim);
    END IF;
    IF NOT is_held AND coalesce(first.claim, p_claim) = p_claim THEN
        l := fencedlock.grant_v1(
            l, p_claim, p_holder, now_us, p_lease_us, p_floor, p_is_durable, own_transaction
        );
        IF l.claim = p_claim THEN
            IF own.ticket IS NOT NULL THEN
                PERFORM fencedlock.remove_waiter_v1(p_claim);
            END IF;
            l.queue_from := fencedlock.first_ticket_v1(l);
            PERFORM fencedlock.save_v1(l);
            RETURN concat_ws(' ', 'granted', now_us, l.token, p_lease_us, l.abandoned::integer);
        END IF;
    END IF;
    IF p_mode = 'try' THEN
        RETURN concat_ws(' ', 'busy', now_us, CASE WHEN is_held THEN l.claim END);
    END IF;

    IF own.ticket IS NULL THEN
        SELECT ticket + 1 INTO own.ticket FROM fencedlock.waiters
        WHERE key = p_key AND ticket >= l.queue_from ORDER BY ticket DESC LIMIT 1;
        own.ticket := greatest(own.ticket, l.queue_from, now_us);
    END IF;
    IF NOT fencedlock.is_listening_v1(p_bell) THEN
        p_bell := NULL;
    END IF;
    IF p_bell IS NULL OR NOT is_held THEN
        poll_us := fencedlock.poll_interval_v1(l, own.ticket, p_min_poll_us);
    END IF;
    IF p_bell IS NULL THEN
        turn_end_us := now_us + poll_us + 1000000;
    END IF;
    -- Most polls write nothing.
    IF own.claim IS NULL OR own.bell IS DISTINCT FROM p_bell
        OR turn_end_us - own.turn_until_us NOT BETWEEN 0 AND 300000
        OR own.until_us - now_us NOT BETWEEN p_waiter_ttl_us * 9 / 10 AND p_waiter_ttl_us
    THEN
        IF own.claim IS NOT NULL THEN  -- as in save_v1
            PERFORM FROM fencedlock.waiters WHERE claim = p_claim FOR NO KEY UPDATE NOWAIT;
        END IF;
        INSERT INTO fencedlock.waiters VALUES (
            p_claim, p_key, own.ticket, now_us + p_waiter_ttl_us, p_holder, p_waiter_ttl_us, p_bell,
            turn_end_us
        ) ON CONFLICT (claim) DO UPDATE SET
            until_us = excluded.until_us, bell = excluded.bell,
            turn_until_us = excluded.turn_until_us;
    END IF;
    IF l.queue_from IS NULL THEN
        l.queue_from := own.ticket;
        PERFORM fencedlock.save_v1(l);
    END IF;
    IF NOT is_held THEN
        RETURN concat_ws(' ', 'waiting', now_us, 0, poll_us);
    END IF;
    RETURN concat_ws(' ', 'waiting', now_us, l.until_us - now_us, poll_us, l.claim);
END $$;

-- Extends a lease and stores the holder's depth. A delayed request of an older operation neither
-- shortens the lease nor stores its depth.
-- Returns: renewed <now_us> <lease_us> | lost <now_us> | late <now_us>
CREATE OR REPLACE FUNCTION fencedlock.renew_v1(
    p_key text, p_claim text, p_token bigint, p_lease_us bigint, p_operation bigint,
    p_depth integer, p_is_durable boolean, p_deadline_us bigint
) RETURNS text LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp SET lock_timeout = '2s' AS $$
DECLARE
    now_us bigint := fencedlock.begin_v1(p_key, p_deadline_us);
    l fencedlock.locks := fencedlock.load_v1(p_key, now_us);
BEGIN
    IF now_us > p_deadline_us THEN
        RETURN 'late ' || now_us;
    END IF;
    IF (l.claim = p_claim AND l.token = p_token AND l.until_us > now_us) IS NOT TRUE THEN
        RETURN 'lost ' || now_us;
    END IF;
    IF p_operation < l.operation THEN
        p_lease_us := greatest(p_lease_us, l.until_us - now_us);
    ELSIF p_operation > l.operation THEN
        l.operation := p_operation;
        l.depth := p_depth;
    END IF;
    RETURN concat_ws(
        chr(9),
        concat_ws(' ', 'renewed', now_us, p_lease_us),
        fencedlock.set_lease_v1(l, p_lease_us, p_is_durable)
    );
END $$;

-- Ends a hold and offers the lock to the next waiter. With a successor, the lock instead stays
-- closed for p_succession_us, and belongs to that successor with the same token.
-- p_tombstone_us: until when an unanswered request of the claim may still arrive, or 0.
-- Returns: released | lost <the highest token that is known to have been released, or 0>
CREATE OR REPLACE FUNCTION fencedlock.release_v1(
    p_key text, p_long_name text, p_claim text, p_token bigint, p_tombstone_us bigint,
    p_successor text, p_succession_us bigint, p_is_durable boolean, p_deadline_us bigint
) RETURNS text LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp SET lock_timeout = '2s' AS $$
DECLARE
    now_us bigint := fencedlock.begin_v1(p_key, p_deadline_us);
    l fencedlock.locks;
    ended bigint;
BEGIN
    -- The ordinary release is a fast twin of free_v1, for a claim without unanswered requests.
    IF p_tombstone_us = 0 AND p_successor IS NULL THEN
        UPDATE fencedlock.locks SET claim = NULL, abandoned = false, until_us = now_us
        WHERE ctid = (
            SELECT ctid FROM fencedlock.locks
            WHERE ctid = (
                SELECT ctid FROM fencedlock.locks WHERE key = p_key ORDER BY era DESC LIMIT 1
            ) AND claim = p_claim AND token = p_token
            FOR NO KEY UPDATE NOWAIT
        )
        RETURNING * INTO l;
        IF FOUND THEN
            RETURN concat_ws(chr(9), 'released', fencedlock.offer_v1(l, p_is_durable));
        END IF;
    END IF;
    l := fencedlock.load_v1(p_key, now_us);
    -- An earlier copy of this request may have done the work, without becoming durable.
    IF l.claim = p_successor AND l.token = p_token THEN
        PERFORM fencedlock.confirm_v1() WHERE p_is_durable;
        RETURN 'released';
    END IF;
    IF p_tombstone_us >= now_us THEN
        l := fencedlock.add_tombstone_v1(l, p_key, p_long_name, p_claim, p_tombstone_us);
        PERFORM fencedlock.save_v1(l);
    END IF;
    IF (l.claim = p_claim AND l.token = p_token) IS NOT TRUE THEN
        ended := CASE
            WHEN l.claim = 'kept' THEN l.token
            WHEN l.abandoned OR l.key IS NULL THEN 0
            WHEN l.claim IS NULL THEN l.token
            ELSE l.token - 1
        END;
        PERFORM fencedlock.confirm_v1() WHERE p_is_durable AND ended >= p_token;  -- as above
        RETURN 'lost ' || ended;
    END IF;
    -- A client also sends a release with a tombstone for a hold that it knows to be lost.
    IF l.until_us <= now_us AND (p_tombstone_us > 0 OR p_successor IS NOT NULL) THEN
        RETURN concat_ws(chr(9), 'lost 0', fencedlock.free_v1(l, true, p_is_durable));
    END IF;
    IF p_successor IS NULL THEN
        RETURN concat_ws(chr(9), 'released', fencedlock.free_v1(l, false, p_is_durable));
    END IF;
    l.claim := p_successor;
    l.depth := 1;
    l.operation := 0;
    RETURN concat_ws(chr(9), 'released', fencedlock.set_lease_v1(l, p_succession_us, p_is_durable));
END $$;

-- Removes the place and the grant of a claim that nobody waits for any more. A hold that the claim
-- has attached goes back to the owner p_detached. For p_tombstone_us, see release_v1.
CREATE OR REPLACE FUNCTION fencedlock.withdraw_v1(
    p_key text, p_long_name text, p_claim text, p_tombstone_us bigint, p_detached text,
    p_is_durable boolean, p_deadline_us bigint
) RETURNS text LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp SET lock_timeout = '2s' AS $$
DECLARE
    now_us bigint := fencedlock.begin_v1(p_key, p_deadline_us);
    l fencedlock.locks := fencedlock.load_v1(p_key, now_us);
    follow_up text;
BEGIN
    PERFORM fencedlock.remove_waiter_v1(p_claim);
    IF p_tombstone_us >= fencedlock.now_v1() THEN
        l := fencedlock.add_tombstone_v1(l, p_key, p_long_name, p_claim, p_tombstone_us);
    END IF;
    l.queue_from := fencedlock.first_ticket_v1(l);
    IF l.claim = p_claim AND p_detached IS NOT NULL THEN
        l.claim := p_detached;
        PERFORM fencedlock.save_v1(l);
        follow_up := fencedlock.offer_v1(l, p_is_durable);
    ELSIF l.claim = p_claim THEN
        -- No work was done under this grant, so the next holder learns about the one before it.
        follow_up := fencedlock.free_v1(l, l.abandoned, p_is_durable);
    ELSIF l.key IS NOT NULL THEN
        PERFORM fencedlock.save_v1(l);
        follow_up := fencedlock.offer_v1(l, false);
    END IF;
    RETURN concat_ws(chr(9), 'withdrawn', follow_up);
END $$;

-- Ends the hold with this token by force. Returns 'done', or 'lost' if it had already ended.
CREATE OR REPLACE FUNCTION fencedlock.force_release_v1(
    p_key text, p_token bigint, p_is_durable boolean, p_deadline_us bigint
) RETURNS text LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp SET lock_timeout = '2s' AS $$
DECLARE
    now_us bigint := fencedlock.begin_v1(p_key, p_deadline_us);
    l fencedlock.locks := fencedlock.load_v1(p_key, now_us);
BEGIN
    IF l.claim IS NOT NULL AND l.token = p_token AND l.until_us > fencedlock.now_v1() THEN
        RETURN concat_ws(chr(9), 'done', fencedlock.free_v1(l, true, p_is_durable));
    END IF;
    -- An earlier copy of this request may have done the work, without becoming durable.
    PERFORM fencedlock.confirm_v1() WHERE p_is_durable AND l.claim IS NULL AND l.token = p_token;
    RETURN 'lost';
END $$;

-- Terminates the sessions that block a lock, if this is its latest token. They end a moment later.
-- Returns: none | signalled | prepared | refused <pid> <role>
CREATE OR REPLACE FUNCTION fencedlock.terminate_blockers_v1(p_key text, p_token bigint) RETURNS text
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp SET lock_timeout = '2s' AS $$
DECLARE
    blocker record;
    reply text := 'none';
BEGIN
    FOR blocker IN
        SELECT pid, usename FROM fencedlock.blockers LEFT JOIN pg_stat_activity USING (pid)
        WHERE key = p_key AND token = p_token ORDER BY pid
    LOOP
        IF blocker.pid IS NULL THEN
            RETURN 'prepared';
        END IF;
        BEGIN
            PERFORM pg_terminate_backend(blocker.pid);
        EXCEPTION WHEN insufficient_privilege THEN
            RETURN concat_ws(' ', 'refused', blocker.pid, blocker.usename);
        END;
        reply := 'signalled';
    END LOOP;
    RETURN reply;
END $$;

-- Makes every later token greater than this one. The tokens still follow the clock, at a distance,
-- so that a token which a crash has made the server forget is not issued again.
CREATE OR REPLACE FUNCTION fencedlock.raise_floor_v1(
    p_key text, p_long_name text, p_token bigint, p_deadline_us bigint
) RETURNS text LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp SET lock_timeout = '2s' AS $$
DECLARE
    now_us bigint := fencedlock.begin_v1(p_key, p_deadline_us);
    l fencedlock.locks := fencedlock.load_v1(p_key, now_us);
BEGIN
    IF l.key IS NULL THEN
        l := fencedlock.insert_v1(p_key, p_long_name);
    END IF;
    PERFORM fencedlock.make_durable_v1();
    UPDATE fencedlock.locks SET
        ahead_us = greatest(ahead_us, p_token + 1 - now_us),
        floor = greatest(floor, p_token)  -- in case the clock is set back before the next grant
    WHERE key = l.key AND era = l.era;
    RETURN 'done';
END $$;

-- Returns the time, the row of a lock and, if requested, its waiters in order and its blockers.
CREATE OR REPLACE FUNCTION fencedlock.inspect_v1(p_key text, p_with_details boolean) RETURNS json
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp
SET lock_timeout = '2s' SET enable_seqscan = off SET jit = off AS $$
DECLARE
    l fencedlock.locks;
    waiters json;
    blockers json;
BEGIN
    SELECT * INTO l FROM fencedlock.locks WHERE key = p_key ORDER BY era DESC LIMIT 1;
    IF p_with_details THEN
        SELECT json_agg(json_build_array(claim, holder, until_us) ORDER BY ticket) INTO waiters
        FROM fencedlock.waiters WHERE key = p_key AND ticket >= l.queue_from;
        SELECT json_agg(
            json_build_array(
                pid, usename, application_name, host(client_addr), state,
                date_part('epoch', xact_start)
            ) ORDER BY pid
        ) INTO blockers
        FROM fencedlock.blockers LEFT JOIN pg_stat_activity USING (pid) WHERE key = p_key;
    END IF;
    RETURN json_build_object(
        'now_us', fencedlock.now_v1(), 'lock', l, 'waiters', waiters, 'blockers', blockers
    );
END $$;

-- Returns the names with this prefix that have a holder or a blocker, or may have a waiter.
CREATE OR REPLACE FUNCTION fencedlock.names_v1(p_prefix text) RETURNS json
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp SET lock_timeout = '2s' SET jit = off AS $$
BEGIN
    RETURN (
        SELECT json_agg(coalesce(long_name, key)) FROM fencedlock.locks
        WHERE starts_with(coalesce(long_name, key), p_prefix) AND (
            claim IS NOT NULL AND until_us > fencedlock.now_v1()
            OR queue_from IS NOT NULL
            OR key IN (SELECT key FROM fencedlock.blockers)
        )
    );
END $$;

---------------------------------------------------------------------------------------- the fence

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

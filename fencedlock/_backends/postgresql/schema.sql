-- The tables and functions of fencedlock. It is safe to create them again, and in several sessions
-- at once.
--
-- Each operation on a lock is one call of a function, and leaves no state in its session. The names
-- of the functions end in a version, so that clients of two versions can share the tables. Times
-- and durations are in microseconds, and times are counted from 1970 by the server's clock.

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
    queue_from bigint,  -- no waiter has a lower ticket; NULL if nobody waits
    tombstones_until_us bigint NOT NULL DEFAULT 0,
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
    lease_us bigint,  -- the lease that the waiter has requested, including delay_us
    delay_us bigint,  -- its lock delay
    floor bigint,  -- the highest token that its client has seen
    is_durable boolean,
    bell bigint,  -- identifies the connection on which its client listens; NULL if it polls
    turn_until_us bigint,  -- until when a waiter that polls keeps its turn
    UNIQUE (key, ticket)
) WITH (fillfactor = 50);

-- One row, with the progress of sweep_v1.
CREATE TABLE IF NOT EXISTS fencedlock.sweeps (
    due_us bigint PRIMARY KEY,
    after_key text COLLATE "C" NOT NULL,
    high_water bigint NOT NULL  -- the highest token of all rows that were removed
);

------------------------------------------------------------------------------------------ helpers

CREATE OR REPLACE FUNCTION fencedlock.now_v1() RETURNS bigint LANGUAGE sql AS $$
    SELECT CAST(date_part('epoch', clock_timestamp()) * 1000000 AS bigint)
$$;

-- The number of the advisory lock that serializes the operations on a name. It is held only until
-- the end of the operation's own transaction.
CREATE OR REPLACE FUNCTION fencedlock.mutex_v1(p_key text) RETURNS bigint LANGUAGE sql AS $$
    SELECT hashtextextended(p_key COLLATE "C", 1717923427)
$$;

-- The number of the advisory lock that a check holds in shared mode, and that a grant must get.
-- The check's row lock is not enough. PostgreSQL (seen in 15 and 18) loses a FOR KEY SHARE lock
-- that is taken while an UPDATE, such as a renewal, looks for space for the row on another page.
CREATE OR REPLACE FUNCTION fencedlock.gate_v1(p_key text) RETURNS bigint LANGUAGE sql AS $$
    SELECT hashtextextended(p_key COLLATE "C", 1734440037)
$$;

-- A listening connection holds the advisory lock with the number of its bell. The server releases
-- that lock when the client's process dies.
CREATE OR REPLACE FUNCTION fencedlock.is_listening_v1(p_bell bigint) RETURNS boolean
LANGUAGE sql AS $$
    SELECT p_bell IS NOT NULL AND NOT pg_try_advisory_xact_lock_shared(p_bell)
$$;

-- Begins an operation, and waits for the other operations on the same name. Returns the time.
CREATE OR REPLACE FUNCTION fencedlock.begin_v1(p_key text, p_deadline_us bigint) RETURNS bigint
LANGUAGE plpgsql AS $$
DECLARE
    ignored text;  -- an assignment is much faster than PERFORM
    patience_ms bigint := (p_deadline_us - fencedlock.now_v1()) / 1000;
BEGIN
    IF current_setting('fencedlock.durable', true) IS DISTINCT FROM 'true' THEN
        -- At a higher level, the snapshot would be older than the mutex.
        IF current_setting('transaction_isolation') <> 'read committed' THEN
            RAISE 'operations on locks need READ COMMITTED' USING ERRCODE = 'FL002';
        END IF;
        ignored := set_config('synchronous_commit', 'off', true);  -- until make_durable_v1
        -- A request that its client has given up must not keep a server process waiting.
        ignored := set_config('lock_timeout', least(greatest(patience_ms, 100), 60000)::text, true);
        -- A plan that was made for a tiny table stays in use when the table fills with dead rows.
        ignored := set_config('enable_seqscan', 'off', true);
        ignored := set_config('enable_bitmapscan', 'off', true);
        ignored := set_config('plan_cache_mode', 'force_generic_plan', true);
    END IF;
    ignored := pg_advisory_xact_lock(fencedlock.mutex_v1(p_key))::text;
    RETURN fencedlock.now_v1();
END $$;

-- Returns the row of a lock. All its fields are NULL if there is none.
CREATE OR REPLACE FUNCTION fencedlock.load_v1(p_key text, p_now_us bigint)
RETURNS fencedlock.locks LANGUAGE plpgsql AS $$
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

-- Makes this transaction wait for the disk, and for the server's synchronous standbys.
CREATE OR REPLACE FUNCTION fencedlock.make_durable_v1() RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    ignored text := set_config('fencedlock.durable', 'true', true);
BEGIN
    SET LOCAL synchronous_commit TO DEFAULT;
    IF current_setting('synchronous_commit') = 'off' THEN
        SET LOCAL synchronous_commit TO on;
    END IF;
END $$;

-- Stores the row of a lock.
CREATE OR REPLACE FUNCTION fencedlock.save_v1(l fencedlock.locks) RETURNS void
LANGUAGE plpgsql AS $$
BEGIN
    IF l.queue_from IS NOT NULL THEN
        SELECT ticket INTO l.queue_from FROM fencedlock.waiters
        WHERE key = l.key AND ticket >= l.queue_from ORDER BY ticket LIMIT 1;
    END IF;
    IF l.grants < 100 THEN
        -- This sets no key column, so it does not wait for transactions that have passed a check.
        UPDATE fencedlock.locks SET
            grants = l.grants, token = l.token, claim = l.claim,
            holder = l.holder, since_us = l.since_us, until_us = l.until_us, lease_us = l.lease_us,
            depth = l.depth, operation = l.operation, abandoned = l.abandoned,
            queue_from = l.queue_from, tombstones_until_us = l.tombstones_until_us
        WHERE key = l.key AND era = l.era;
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
RETURNS fencedlock.locks LANGUAGE plpgsql AS $$
DECLARE
    l fencedlock.locks;
    removed bigint := (SELECT high_water FROM fencedlock.sweeps ORDER BY due_us DESC LIMIT 1);
BEGIN
    INSERT INTO fencedlock.locks (key, era, long_name, floor, until_us)
    VALUES (p_key, fencedlock.now_v1(), p_long_name, coalesce(removed, 0), fencedlock.now_v1())
    RETURNING * INTO l;
    RETURN l;
END $$;

-- If it is due, examines the next 200 names and removes the idle ones.
CREATE OR REPLACE FUNCTION fencedlock.sweep_v1() RETURNS trigger LANGUAGE plpgsql AS $$
DECLARE
    now_us bigint := fencedlock.now_v1();
    sweep fencedlock.sweeps;
    l fencedlock.locks;
    examined integer := 0;
BEGIN
    SELECT * INTO sweep FROM fencedlock.sweeps ORDER BY due_us DESC LIMIT 1;
    IF sweep.due_us > now_us OR NOT pg_try_advisory_xact_lock(fencedlock.mutex_v1('sweep')) THEN
        RETURN NULL;
    END IF;
    SELECT * INTO sweep FROM fencedlock.sweeps ORDER BY due_us DESC LIMIT 1;  -- under the mutex
    DELETE FROM fencedlock.sweeps WHERE due_us = sweep.due_us;
    FOR l IN
        SELECT * FROM fencedlock.locks WHERE key > coalesce(sweep.after_key, '')
        ORDER BY key LIMIT 200
    LOOP
        examined := examined + 1;
        sweep.after_key := l.key;
        CONTINUE WHEN NOT fencedlock.is_idle_v1(l, now_us);
        CONTINUE WHEN NOT pg_try_advisory_xact_lock(fencedlock.mutex_v1(l.key));
        SELECT * INTO l FROM fencedlock.locks WHERE key = l.key AND era = l.era
        FOR UPDATE SKIP LOCKED;
        CONTINUE WHEN NOT FOUND OR NOT fencedlock.is_idle_v1(l, now_us);
        CONTINUE WHEN EXISTS (
            SELECT FROM fencedlock.waiters WHERE key = l.key AND until_us > now_us
        );
        DELETE FROM fencedlock.waiters WHERE key = l.key;
        DELETE FROM fencedlock.locks WHERE key = l.key AND era = l.era;
        sweep.high_water := greatest(sweep.high_water, l.token);
    END LOOP;
    IF examined < 200 THEN  -- the end of the table: start again in a minute
        sweep.after_key := '';
        sweep.due_us := now_us + 60000000;
    ELSE
        sweep.due_us := now_us + 20000;
    END IF;
    sweep.high_water := coalesce(sweep.high_water, 0);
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
-- should learn that, so it stays for a week. A name whose tokens are ahead of the clock stays.
CREATE OR REPLACE FUNCTION fencedlock.is_idle_v1(l fencedlock.locks, p_now_us bigint)
RETURNS boolean LANGUAGE sql AS $$
    SELECT l.ahead_us = 0 AND l.token < p_now_us AND p_now_us - l.until_us > CASE
        WHEN coalesce(l.claim <> 'kept', l.abandoned) THEN 604800000000
        ELSE 600000000
    END
$$;

-- Returns the row with a new grant to this claim, which the caller must save. Returns the row
-- unchanged while a transaction that has passed check_v1 is still open.
CREATE OR REPLACE FUNCTION fencedlock.grant_v1(
    l fencedlock.locks, p_claim text, p_holder text, p_until_us bigint, p_lease_us bigint,
    p_floor bigint, p_is_durable boolean
) RETURNS fencedlock.locks LANGUAGE plpgsql AS $$
BEGIN
    IF NOT pg_try_advisory_xact_lock(fencedlock.gate_v1(l.key)) THEN
        RETURN l;
    END IF;
    -- The row must be locked before the token is written. Otherwise a check with an older snapshot
    -- would still accept the previous token.
    PERFORM FROM fencedlock.locks WHERE key = l.key AND era = l.era FOR UPDATE SKIP LOCKED;
    IF NOT FOUND THEN
        RETURN l;
    END IF;
    IF p_is_durable THEN
        PERFORM fencedlock.make_durable_v1();
    END IF;
    l.since_us := fencedlock.now_v1();
    -- Tokens follow the clock, so they increase even after the server has lost the row.
    l.token := greatest(l.token + 1, l.floor + 1, p_floor + 1, l.since_us + l.ahead_us);
    l.abandoned := coalesce(l.claim <> 'kept', l.abandoned);
    l.claim := p_claim;
    l.holder := p_holder;
    l.until_us := p_until_us;
    l.lease_us := p_lease_us;
    l.depth := 1;
    l.operation := 0;
    l.grants := l.grants + 1;
    RETURN l;
END $$;

-- Returns the waiter whose turn it is, or NULLs, and removes the expired waiters ahead of it.
-- A waiter that has stopped listening or polling is skipped, but keeps its place until it expires.
CREATE OR REPLACE FUNCTION fencedlock.first_waiter_v1(l fencedlock.locks, p_caller text)
RETURNS fencedlock.waiters LANGUAGE plpgsql AS $$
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
            DELETE FROM fencedlock.waiters WHERE claim = w.claim;
        -- A turn is never longer than 3 s, unless the clock was set back.
        ELSIF fencedlock.is_listening_v1(w.bell)
            OR w.turn_until_us BETWEEN now_us AND now_us + 3000000
        THEN
            RETURN w;
        END IF;
    END LOOP;
    RETURN NULL;
END $$;

-- Asks the first listening waiter to poll, if it expects to wait for longer than this.
CREATE OR REPLACE FUNCTION fencedlock.alert_v1(l fencedlock.locks, p_wait_us bigint) RETURNS void
LANGUAGE plpgsql AS $$
DECLARE
    w fencedlock.waiters;
BEGIN
    SELECT * INTO w FROM fencedlock.waiters
    WHERE key = l.key AND ticket >= l.queue_from AND until_us > fencedlock.now_v1()
        AND fencedlock.is_listening_v1(bell)
    ORDER BY ticket LIMIT 1;
    -- A waiter learns the state of the lock with each keepalive, so a long wait needs no alert.
    IF p_wait_us < least(w.lease_us - w.delay_us, 10000000) AND FOUND THEN
        PERFORM pg_notify('fencedlock_' || w.bell, w.claim);
    END IF;
END $$;

-- Grants a free lock to a waiter that listens, and notifies it. Returns the row like grant_v1.
-- The first lease ends when the waiter would have expired, and its client then extends the lease.
-- A waiter that polls gets no grant, because it may have died. The lock stays free during its turn.
CREATE OR REPLACE FUNCTION fencedlock.hand_off_v1(l fencedlock.locks, w fencedlock.waiters)
RETURNS fencedlock.locks LANGUAGE plpgsql AS $$
BEGIN
    IF w.bell IS NULL THEN
        RETURN l;
    END IF;
    l := fencedlock.grant_v1(
        l, w.claim, w.holder, w.until_us + w.delay_us, w.lease_us, w.floor, w.is_durable
    );
    IF l.claim = w.claim THEN
        DELETE FROM fencedlock.waiters WHERE claim = w.claim;
        PERFORM pg_notify(
            'fencedlock_' || w.bell, concat_ws(' ', w.claim, l.token, l.abandoned::integer)
        );
        IF w.lease_us < 10000000 THEN
            PERFORM fencedlock.alert_v1(l, w.lease_us);
        END IF;
    END IF;
    RETURN l;
END $$;

-- Saves the row. If the lock is free, it is first offered to the waiter whose turn it is. Returns
-- that waiter's claim if it polls, so that the caller can wake a waiter of its own process.
CREATE OR REPLACE FUNCTION fencedlock.offer_v1(l fencedlock.locks) RETURNS text
LANGUAGE plpgsql AS $$
DECLARE
    w fencedlock.waiters;
BEGIN
    IF l.queue_from IS NOT NULL AND (l.claim IS NULL OR l.until_us <= fencedlock.now_v1()) THEN
        w := fencedlock.first_waiter_v1(l, NULL);
        l := fencedlock.hand_off_v1(l, w);
        IF w.claim IS NOT NULL AND l.claim IS DISTINCT FROM w.claim THEN
            -- Nobody is notified when a checked transaction commits, or when a turn ends.
            PERFORM fencedlock.alert_v1(l, 0);
        END IF;
    END IF;
    PERFORM fencedlock.save_v1(l);
    RETURN CASE WHEN w.bell IS NULL THEN w.claim END;
END $$;

-- Ends the current hold, and continues like offer_v1.
CREATE OR REPLACE FUNCTION fencedlock.free_v1(
    l fencedlock.locks, p_is_abandoned boolean, p_is_durable boolean
) RETURNS text LANGUAGE plpgsql AS $$
BEGIN
    IF p_is_durable THEN
        PERFORM fencedlock.make_durable_v1();
    END IF;
    l.claim := NULL;
    l.abandoned := p_is_abandoned;
    l.until_us := fencedlock.now_v1();
    RETURN fencedlock.offer_v1(l);
END $$;

-- Saves the row with a lease of this length that starts now.
CREATE OR REPLACE FUNCTION fencedlock.set_lease_v1(
    l fencedlock.locks, p_lease_us bigint, p_is_durable boolean
) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    until_us bigint := fencedlock.now_v1() + p_lease_us;
BEGIN
    IF p_is_durable THEN
        PERFORM fencedlock.make_durable_v1();
    END IF;
    IF until_us < l.until_us AND l.queue_from IS NOT NULL THEN
        PERFORM fencedlock.alert_v1(l, p_lease_us);
    END IF;
    l.until_us := until_us;
    l.lease_us := p_lease_us;
    PERFORM fencedlock.save_v1(l);
END $$;

-- Refuses the requests of a claim until this time. Returns the row, which the caller must save.
CREATE OR REPLACE FUNCTION fencedlock.add_tombstone_v1(
    l fencedlock.locks, p_key text, p_long_name text, p_claim text, p_until_us bigint
) RETURNS fencedlock.locks LANGUAGE plpgsql AS $$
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
) RETURNS bigint LANGUAGE plpgsql AS $$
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
-- Returns: granted <now_us> <token> <lease_us> <abandoned>
--          waiting <now_us> <last token> <rest of the lease, or 0> <poll interval, or 0> [<owner>]
--          busy <now_us> [<owner>] | gone <now_us> | late <now_us>
CREATE OR REPLACE FUNCTION fencedlock.acquire_v1(
    p_key text, p_long_name text, p_claim text, p_holder text, p_mode text, p_detached text,
    p_lease_us bigint, p_delay_us bigint, p_floor bigint, p_is_durable boolean,
    p_waiter_ttl_us bigint, p_bell bigint, p_min_poll_us bigint, p_deadline_us bigint
) RETURNS text LANGUAGE plpgsql SET lock_timeout = '2s' AS $$
DECLARE
    now_us bigint := fencedlock.begin_v1(p_key, p_deadline_us);
    l fencedlock.locks;
    loaded fencedlock.locks;
    own fencedlock.waiters;
    first fencedlock.waiters;
    is_held boolean;
    new_token bigint;
    poll_us bigint;
BEGIN
    IF now_us > p_deadline_us THEN
        RETURN 'late ' || now_us;
    END IF;
    -- The ordinary grant is a fast twin of grant_v1: the last hold was released, and nobody waits.
    IF p_mode IN ('try', 'join') THEN
        UPDATE fencedlock.locks SET
            token = greatest(token + 1, floor + 1, p_floor + 1, now_us + ahead_us),
            claim = p_claim, holder = p_holder, since_us = now_us, until_us = now_us + p_lease_us,
            lease_us = p_lease_us, depth = 1, operation = 0, grants = grants + 1
        WHERE ctid = (
            SELECT ctid FROM fencedlock.locks
            WHERE ctid = (
                SELECT ctid FROM fencedlock.locks WHERE key = p_key ORDER BY era DESC LIMIT 1
            ) AND claim IS NULL AND NOT abandoned AND queue_from IS NULL
                AND tombstones_until_us < now_us AND grants < 99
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
        PERFORM fencedlock.set_lease_v1(l, p_lease_us, p_is_durable);
        RETURN concat_ws(' ', 'granted', now_us, l.token, p_lease_us, l.abandoned::integer);
    END IF;
    IF p_mode IN ('attach', 'stay') AND own.ticket IS NULL THEN
        RETURN 'gone ' || now_us;
    END IF;
    IF l.key IS NULL THEN
        l := fencedlock.insert_v1(p_key, p_long_name);
    END IF;

    loaded := l;
    IF NOT is_held THEN
        IF l.queue_from IS NOT NULL THEN
            first := fencedlock.first_waiter_v1(l, p_claim);
        END IF;
        IF first.claim <> p_claim THEN
            l := fencedlock.hand_off_v1(l, first);
            is_held := l.claim IS NOT DISTINCT FROM first.claim;
        ELSE
            l := fencedlock.grant_v1(
                l, p_claim, p_holder, now_us + p_lease_us, p_lease_us, p_floor, p_is_durable
            );
        END IF;
        IF l.claim = p_claim THEN
            IF own.ticket IS NOT NULL THEN
                DELETE FROM fencedlock.waiters WHERE claim = p_claim;
            END IF;
            IF own.bell IS NOT NULL AND p_lease_us < 10000000 THEN  -- as after a hand-off
                PERFORM fencedlock.alert_v1(l, p_lease_us);
            END IF;
            PERFORM fencedlock.save_v1(l);
            RETURN concat_ws(' ', 'granted', now_us, l.token, p_lease_us, l.abandoned::integer);
        END IF;
    END IF;

    IF p_mode <> 'try' THEN
        IF own.ticket IS NULL THEN
            SELECT ticket + 1 INTO own.ticket FROM fencedlock.waiters
            WHERE key = p_key AND ticket >= l.queue_from ORDER BY ticket DESC LIMIT 1;
            own.ticket := greatest(own.ticket, l.queue_from, now_us);
            l.queue_from := coalesce(l.queue_from, own.ticket);
        END IF;
        IF NOT fencedlock.is_listening_v1(p_bell) THEN
            p_bell := NULL;
        END IF;
        poll_us := 0;
        IF p_bell IS NULL OR NOT is_held THEN
            poll_us := fencedlock.poll_interval_v1(l, own.ticket, p_min_poll_us);
        END IF;
        -- Most polls write nothing. The expiry of a waiter that listens must be exact, because its
        -- client relies on a grant by notification until then.
        IF p_bell IS NOT NULL OR own.turn_until_us IS NULL
            OR own.turn_until_us - now_us - poll_us NOT BETWEEN 700000 AND 1000000
            OR own.until_us - now_us < p_waiter_ttl_us * 9 / 10
        THEN
            INSERT INTO fencedlock.waiters VALUES (
                p_claim, p_key, own.ticket, now_us + p_waiter_ttl_us, p_holder, p_lease_us,
                p_delay_us, p_floor, p_is_durable, p_bell,
                CASE WHEN p_bell IS NULL THEN now_us + poll_us + 1000000 END
            ) ON CONFLICT (claim) DO UPDATE SET
                until_us = excluded.until_us, floor = excluded.floor, bell = excluded.bell,
                turn_until_us = excluded.turn_until_us;
        END IF;
    END IF;
    IF l.token <> loaded.token OR l.queue_from IS DISTINCT FROM loaded.queue_from THEN
        PERFORM fencedlock.save_v1(l);
    END IF;
    IF NOT is_held THEN
        l.claim := NULL;
        l.until_us := now_us;
    END IF;
    IF p_mode = 'try' THEN
        RETURN concat_ws(' ', 'busy', now_us, l.claim);
    END IF;
    RETURN concat_ws(' ', 'waiting', now_us, l.token, l.until_us - now_us, poll_us, l.claim);
END $$;

-- Extends a lease and stores the holder's depth. A delayed request of an older operation neither
-- shortens the lease nor stores its depth.
-- Returns: renewed <now_us> <lease_us> | lost <now_us> | late <now_us>
CREATE OR REPLACE FUNCTION fencedlock.renew_v1(
    p_key text, p_claim text, p_token bigint, p_lease_us bigint, p_operation bigint,
    p_depth integer, p_is_durable boolean, p_deadline_us bigint
) RETURNS text LANGUAGE plpgsql SET lock_timeout = '2s' AS $$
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
    PERFORM fencedlock.set_lease_v1(l, p_lease_us, p_is_durable);
    RETURN concat_ws(' ', 'renewed', now_us, p_lease_us);
END $$;

-- Ends a hold and offers the lock to the next waiter. With a successor, the lock instead stays
-- closed for p_succession_us, and belongs to that successor with the token p_successor_token.
-- p_tombstone_us: until when an unanswered request of the claim may still arrive, or 0.
-- Returns: released [<the claim of a waiter that should poll>]
--          lost <the highest token that is known to have been released, or 0>
CREATE OR REPLACE FUNCTION fencedlock.release_v1(
    p_key text, p_long_name text, p_claim text, p_token bigint, p_tombstone_us bigint,
    p_successor text, p_succession_us bigint, p_successor_token bigint, p_is_durable boolean,
    p_deadline_us bigint
) RETURNS text LANGUAGE plpgsql SET lock_timeout = '2s' AS $$
DECLARE
    now_us bigint := fencedlock.begin_v1(p_key, p_deadline_us);
    l fencedlock.locks;
    is_ours boolean;
BEGIN
    -- The ordinary release is a fast twin of free_v1: nobody waits, and no request is unanswered.
    IF p_tombstone_us = 0 AND p_successor IS NULL THEN
        UPDATE fencedlock.locks SET claim = NULL, abandoned = false, until_us = now_us
        WHERE ctid = (SELECT ctid FROM fencedlock.locks WHERE key = p_key ORDER BY era DESC LIMIT 1)
            AND claim = p_claim AND token = p_token AND queue_from IS NULL;
        IF FOUND THEN
            IF p_is_durable THEN
                PERFORM fencedlock.make_durable_v1();
            END IF;
            RETURN 'released';
        END IF;
    END IF;
    l := fencedlock.load_v1(p_key, now_us);
    is_ours := l.claim = p_claim AND l.token = p_token;
    IF l.claim = p_successor AND l.token = p_successor_token THEN
        RETURN 'released';  -- by an earlier copy of this request
    END IF;
    IF p_tombstone_us >= now_us THEN
        l := fencedlock.add_tombstone_v1(l, p_key, p_long_name, p_claim, p_tombstone_us);
        PERFORM fencedlock.save_v1(l);
    END IF;
    IF is_ours IS NOT TRUE THEN
        RETURN 'lost ' || CASE
            WHEN l.claim = 'kept' THEN l.token
            WHEN l.abandoned OR l.key IS NULL THEN 0
            WHEN l.claim IS NULL THEN l.token
            ELSE l.token - 1
        END;
    END IF;
    -- A client also sends a release with a tombstone for a hold that it knows to be lost.
    IF l.until_us <= now_us AND (p_tombstone_us > 0 OR p_successor IS NOT NULL) THEN
        PERFORM fencedlock.free_v1(l, true, p_is_durable);
        RETURN 'lost 0';
    END IF;
    IF p_successor IS NULL THEN
        RETURN concat_ws(' ', 'released', fencedlock.free_v1(l, false, p_is_durable));
    END IF;
    l.claim := p_successor;
    l.token := p_successor_token;
    l.depth := 1;
    l.operation := 0;
    PERFORM fencedlock.set_lease_v1(l, p_succession_us, p_is_durable);
    RETURN 'released';
END $$;

-- Removes the place and the grant of a claim that nobody waits for any more. A hold that the claim
-- has attached goes back to the owner p_detached. For p_tombstone_us, see release_v1.
CREATE OR REPLACE FUNCTION fencedlock.withdraw_v1(
    p_key text, p_long_name text, p_claim text, p_tombstone_us bigint, p_detached text,
    p_is_durable boolean, p_deadline_us bigint
) RETURNS text LANGUAGE plpgsql SET lock_timeout = '2s' AS $$
DECLARE
    now_us bigint := fencedlock.begin_v1(p_key, p_deadline_us);
    l fencedlock.locks := fencedlock.load_v1(p_key, now_us);
BEGIN
    DELETE FROM fencedlock.waiters WHERE claim = p_claim AND ticket IS NOT NULL;
    IF p_tombstone_us >= fencedlock.now_v1() THEN
        l := fencedlock.add_tombstone_v1(l, p_key, p_long_name, p_claim, p_tombstone_us);
    END IF;
    IF l.claim = p_claim AND p_detached IS NOT NULL THEN
        l.claim := p_detached;
    END IF;
    IF l.claim = p_claim THEN
        -- No work was done under this grant, so the next holder learns about the one before it.
        PERFORM fencedlock.free_v1(l, l.abandoned, p_is_durable);
    ELSIF l.key IS NOT NULL THEN
        PERFORM fencedlock.offer_v1(l);
    END IF;
    RETURN 'withdrawn';
END $$;

-- Ends the hold with this token by force. Returns 'done', or 'lost' if it had already ended.
CREATE OR REPLACE FUNCTION fencedlock.force_release_v1(
    p_key text, p_token bigint, p_is_durable boolean, p_deadline_us bigint
) RETURNS text LANGUAGE plpgsql SET lock_timeout = '2s' AS $$
DECLARE
    now_us bigint := fencedlock.begin_v1(p_key, p_deadline_us);
    l fencedlock.locks := fencedlock.load_v1(p_key, now_us);
BEGIN
    IF l.claim IS NOT NULL AND l.token = p_token AND l.until_us > fencedlock.now_v1() THEN
        PERFORM fencedlock.free_v1(l, true, p_is_durable);
        RETURN 'done';
    END IF;
    RETURN 'lost';
END $$;

-- Makes the detached hold with this token end after p_lease_us. Returns 'done' or 'lost'.
CREATE OR REPLACE FUNCTION fencedlock.expire_v1(
    p_key text, p_token bigint, p_lease_us bigint, p_is_durable boolean, p_deadline_us bigint
) RETURNS text LANGUAGE plpgsql SET lock_timeout = '2s' AS $$
DECLARE
    now_us bigint := fencedlock.begin_v1(p_key, p_deadline_us);
    l fencedlock.locks := fencedlock.load_v1(p_key, now_us);
    is_held boolean := l.token = p_token AND l.until_us > fencedlock.now_v1();
BEGIN
    IF (is_held AND starts_with(l.claim, 'detached:')) IS NOT TRUE THEN
        RETURN 'lost';
    ELSIF p_lease_us = 0 THEN
        PERFORM fencedlock.free_v1(l, false, p_is_durable);
    ELSE
        PERFORM fencedlock.set_lease_v1(l, p_lease_us, p_is_durable);
    END IF;
    RETURN 'done';
END $$;

-- Makes every later token greater than this one. The tokens still follow the clock, at a distance,
-- so that a token which a crash has made the server forget is not issued again.
CREATE OR REPLACE FUNCTION fencedlock.raise_floor_v1(
    p_key text, p_long_name text, p_token bigint, p_deadline_us bigint
) RETURNS text LANGUAGE plpgsql SET lock_timeout = '2s' AS $$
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

-- Returns the time, the row of a lock and, if requested, its waiters in order.
CREATE OR REPLACE FUNCTION fencedlock.inspect_v1(p_key text, p_with_waiters boolean) RETURNS json
LANGUAGE sql SET lock_timeout = '2s' SET enable_seqscan = off AS $$
    SELECT json_build_object('now_us', fencedlock.now_v1(), 'lock', l, 'waiters', (
        SELECT json_agg(json_build_array(claim, holder, until_us) ORDER BY ticket)
        FROM fencedlock.waiters WHERE p_with_waiters AND key = p_key AND ticket >= l.queue_from
    ))
    FROM fencedlock.locks AS l WHERE key = p_key ORDER BY era DESC LIMIT 1
$$;

-- Returns the names with this prefix that have a holder or may have a waiter.
CREATE OR REPLACE FUNCTION fencedlock.names_v1(p_prefix text) RETURNS json
LANGUAGE sql SET lock_timeout = '2s' AS $$
    SELECT json_agg(coalesce(long_name, key)) FROM fencedlock.locks
    WHERE starts_with(coalesce(long_name, key), p_prefix)
        AND (claim IS NOT NULL AND until_us > fencedlock.now_v1() OR queue_from IS NOT NULL)
$$;

---------------------------------------------------------------------------------------- the fence

-- Call this in your own transaction. It raises FL001 unless the token holds the lock. Afterwards,
-- nobody else gets the lock until the transaction has ended. Returns the id of the transaction.
-- The detail of the error is: held <the last token> | free <the last token, or 0>
CREATE OR REPLACE FUNCTION fencedlock.check_v1(p_key text, p_token bigint) RETURNS bigint
LANGUAGE plpgsql SET enable_seqscan = off SET enable_bitmapscan = off AS $$
DECLARE
    l fencedlock.locks;
    is_held boolean;
    seen_us bigint := date_part('epoch', transaction_timestamp()) * 1000000;
    own_limit interval := current_setting('idle_in_transaction_session_timeout');
    idle_ms bigint;
BEGIN
    PERFORM pg_advisory_xact_lock_shared(fencedlock.gate_v1(p_key));
    -- With an old snapshot, this fails if there has been a grant since. The mode conflicts with the
    -- FOR UPDATE of a grant, but not with renewals and releases.
    SELECT * INTO l FROM fencedlock.locks WHERE key = p_key ORDER BY era DESC LIMIT 1 FOR KEY SHARE;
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
    -- A frozen holder must not keep the lock for longer than its lease. A stricter limit stays.
    idle_ms := least(
        l.lease_us / 1000 + 1, nullif(date_part('epoch', own_limit) * 1000, 0), 2000000000
    );
    PERFORM set_config('idle_in_transaction_session_timeout', idle_ms::text, true);
    PERFORM set_config('fencedlock.passed', txid_current()::text, true);  -- for protect()
    RETURN txid_current();
END $$;

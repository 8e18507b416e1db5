-- The beginning and the commit of an operation.

CREATE OR REPLACE FUNCTION fencedlock.now_v1() RETURNS bigint LANGUAGE sql AS $$
    SELECT CAST(
        pg_catalog.date_part('epoch', pg_catalog.clock_timestamp())
        OPERATOR(pg_catalog.*) {US_PER_SECOND} AS bigint
    )
$$;

-- The number of the advisory lock that serializes the operations on a name. It is held only until
-- the end of the operation's own transaction.
CREATE OR REPLACE FUNCTION fencedlock.mutex_v1(p_key text) RETURNS bigint LANGUAGE sql AS $$
    SELECT pg_catalog.hashtextextended(p_key COLLATE pg_catalog."C", {MUTEX_SEED})
$$;

-- Begins an operation, and waits for the other operations on the same name. Returns the time.
CREATE OR REPLACE FUNCTION fencedlock.begin_v1(p_key text, p_deadline_us bigint) RETURNS bigint
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    ignored text;  -- an assignment is much faster than PERFORM
    spent_us bigint :=
        date_part('epoch', clock_timestamp() - statement_timestamp()) * {US_PER_SECOND};
    patience_ms bigint := (p_deadline_us - fencedlock.now_v1() - spent_us) / (2 * {US_PER_MS});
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
        -- A plan with a disabled scan looks so costly that it is compiled on every execution.
        ignored := set_config('jit', 'off', true);
        ignored := set_config('plan_cache_mode', 'force_generic_plan', true);
    END IF;
    IF current_setting('fencedlock.riding_since', true) <> '' THEN
        patience_ms := 0;
    END IF;
    -- All operations of a request together wait for half of its time. Its client then learns that
    -- a name is blocked, instead of concluding that the server is down.
    ignored := set_config(
        'lock_timeout', least(greatest(patience_ms, 1), {MAX_LOCK_TIMEOUT_MS})::text, true
    );
    PERFORM fencedlock.check_format_v1() FROM fencedlock.format WHERE format <> 1;  -- saves a call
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

-- Runs an operation that another caller has sent along with its own: see group_commit.py. Returns
-- its reply, or 'skipped' if it would have to wait or has failed. It then has no effect. The later
-- operations on its name are skipped too, because they must not overtake it.
--
-- A request that gets no grant never shares a transaction that waits for the disk. It would keep
-- the mutex of a busy name meanwhile, so all clients that want this name would commit in turn, and
-- the holder's renewal would queue behind them. Rolling back this block releases the mutex.
--
-- p_within_us: the operation is skipped if the earlier riders have taken longer. NULL is no limit.
CREATE OR REPLACE FUNCTION fencedlock.ride_v1(p_key text, p_operation text, p_within_us bigint)
RETURNS text LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    ignored text;
    now_us bigint := fencedlock.now_v1();
    since_us bigint := coalesce(
        nullif(current_setting('fencedlock.riding_since', true), ''),
        set_config('fencedlock.riding_since', now_us::text, true)  -- also for begin_v1
    );
    was_durable boolean := current_setting('fencedlock.commit', true) = 'durable';
    skipped_keys text[] := nullif(current_setting('fencedlock.skipped', true), '');
    reply text;
BEGIN
    IF current_setting('fencedlock.group', true) = 'closed' OR p_key = ANY (skipped_keys) THEN
        RETURN 'skipped';
    END IF;
    IF now_us - since_us > p_within_us THEN
        RAISE 'the transaction must not keep this name any longer';
    ELSIF NOT pg_try_advisory_xact_lock(fencedlock.mutex_v1(p_key)) THEN
        RAISE 'the operation must not wait for its name';
    END IF;
    EXECUTE p_operation INTO reply;
    IF was_durable THEN
        IF reply ~ '^(busy|waiting|refused|gone|upgrade|late) ' THEN
            RAISE 'the operation must not wait for the disk';
        END IF;
    ELSIF current_setting('fencedlock.commit', true) = 'durable' THEN
        RAISE 'the earlier operations must not wait for the disk' USING ERRCODE = 'FL006';
    END IF;
    RETURN reply;
EXCEPTION
    WHEN SQLSTATE 'FL006' THEN
        -- The remaining riders go with this one, instead of each making a grant and undoing it.
        ignored := set_config('fencedlock.group', 'closed', true);
        RETURN 'skipped';
    WHEN OTHERS THEN
        ignored := set_config('fencedlock.skipped', (skipped_keys || p_key)::text, true);
        RETURN 'skipped';
END $$;

-- Makes this transaction wait for the disk, and for the server's synchronous standbys.
CREATE OR REPLACE FUNCTION fencedlock.make_durable_v1() RETURNS void
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    ignored text;
BEGIN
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
SET lock_timeout = '2s' SET enable_seqscan = off SET jit = off AS $$
DECLARE
    added tid;
BEGIN
    INSERT INTO fencedlock.waiters (claim, key, until_us) VALUES (txid_current(), '', 0)
    RETURNING ctid INTO added;
    DELETE FROM fencedlock.waiters WHERE ctid = added;
    PERFORM fencedlock.make_durable_v1();
END $$;

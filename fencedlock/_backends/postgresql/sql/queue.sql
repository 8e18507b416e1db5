-- The waiters of a name: whose turn it is, and how they learn of it.

-- A listening connection holds the advisory lock with the number of its bell. The server releases
-- that lock when the client's process dies.
CREATE OR REPLACE FUNCTION fencedlock.is_listening_v1(p_bell bigint) RETURNS boolean
LANGUAGE sql AS $$
    SELECT p_bell IS NOT NULL AND NOT pg_catalog.pg_try_advisory_xact_lock_shared(p_bell)
$$;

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

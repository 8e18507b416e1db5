-- The hold of an exclusive lock, which is stored in the row of its name.

-- Grants the lock if it is the claim's turn. Returns the reply, or NULL. Nothing is granted while a
-- transaction that has passed check_v1 is open, unless that is the claimant's own transaction.
CREATE OR REPLACE FUNCTION fencedlock.grant_v1(
    l fencedlock.locks, r fencedlock.request_v1, p_is_admitted boolean
) RETURNS text LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    IF l.claim IS NOT NULL AND l.until_us > r.now_us THEN
        RETURN NULL;
    -- A claimant whose own transaction blocks the lock goes first, because the queue waits for it.
    ELSIF r.checked_in > 0 AND fencedlock.is_only_blocker_v1(l, r.checked_in) THEN
        l.granted_in := r.checked_in;
    ELSIF p_is_admitted AND fencedlock.take_gate_v1(l) THEN
        l.granted_in := NULL;
    ELSE
        RETURN NULL;
    END IF;
    -- The row must be locked before the token is written. Otherwise a check with an older snapshot
    -- would still accept the previous token.
    PERFORM FROM fencedlock.locks WHERE key = l.key AND era = l.era FOR UPDATE NOWAIT;
    l := fencedlock.issue_token_v1(l, r);
    l.abandoned := coalesce(l.claim <> 'kept', l.abandoned);
    l.claim := r.claim;
    l.holder := r.holder;
    l.until_us := r.now_us + r.lease_us;
    l.lease_us := r.lease_us;
    l.depth := 1;
    l.operation := 0;
    l.queue_from := fencedlock.dequeue_v1(l, r.claim);
    PERFORM fencedlock.save_v1(l);
    RETURN concat_ws(' ', 'granted', r.now_us, l.token, r.lease_us, l.abandoned::integer);
END $$;

-- The fast twin of grant_v1, for a new name or a released lock whose clock is not behind. The claim
-- must be the first waiter, if there is any. Returns the reply, or NULL.
CREATE OR REPLACE FUNCTION fencedlock.grant_free_v1(
    p_key text, p_long_name text, p_claim text, p_holder text, p_mode text, p_now_us bigint,
    p_lease_us bigint, p_floor bigint, p_is_durable boolean
) RETURNS text LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    l record;
    next_ticket bigint;
    new_token bigint;
BEGIN
    SELECT ctid, claim, queue_from INTO l FROM fencedlock.locks WHERE key = p_key
    ORDER BY era DESC LIMIT 1;
    IF l.claim IS NOT NULL OR l.queue_from IS NULL AND p_mode = 'stay' THEN
        RETURN NULL;
    ELSIF l.queue_from IS NOT NULL THEN
        SELECT (
            SELECT ticket FROM fencedlock.waiters WHERE key = p_key AND ticket > l.queue_from
            ORDER BY ticket LIMIT 1
        ) INTO next_ticket FROM fencedlock.waiters WHERE claim = p_claim AND ticket = l.queue_from;
        IF NOT FOUND THEN
            RETURN NULL;
        END IF;
    END IF;
    IF NOT pg_try_advisory_xact_lock(fencedlock.gate_v1(p_key)) THEN
        RETURN NULL;
    ELSIF l.ctid IS NULL THEN
        -- A sweep that removes a name holds its mutex, so its high-water mark is visible here.
        INSERT INTO fencedlock.locks (
            key, era, long_name, floor, grants, token, claim, holder, since_us, until_us, lease_us
        )
        SELECT p_key, p_now_us, p_long_name, high_water, 1, p_now_us, p_claim, p_holder, p_now_us,
            p_now_us + p_lease_us, p_lease_us
        FROM (SELECT high_water FROM fencedlock.sweeps ORDER BY due_us DESC LIMIT 1) AS sweep
        WHERE greatest(high_water, p_floor) < p_now_us
        RETURNING token INTO new_token;
    ELSE
        UPDATE fencedlock.locks SET
            token = p_now_us + ahead_us, claim = p_claim, holder = p_holder, since_us = p_now_us,
            until_us = p_now_us + p_lease_us, lease_us = p_lease_us, depth = 1, operation = 0,
            grants = grants + 1, granted_in = NULL, queue_from = next_ticket
        WHERE ctid = (
            SELECT ctid FROM fencedlock.locks
            WHERE ctid = l.ctid AND kind = 'lock' AND NOT abandoned
                AND tombstones_until_us < p_now_us AND grants + 1 < {GRANTS_PER_ROW}
                AND greatest(token, floor, p_floor) < p_now_us + ahead_us
            FOR UPDATE SKIP LOCKED
        )
        RETURNING token INTO new_token;
    END IF;
    IF NOT FOUND THEN
        RETURN NULL;
    ELSIF l.queue_from IS NOT NULL THEN
        PERFORM fencedlock.remove_waiter_v1(p_claim);
    END IF;
    IF p_is_durable THEN
        PERFORM fencedlock.make_durable_v1();
    END IF;
    RETURN concat_ws(' ', 'granted', p_now_us, new_token, p_lease_us, 0);
END $$;

-- Gives the current hold to a claim that attaches it, or that repeats its request. Returns the
-- reply.
CREATE OR REPLACE FUNCTION fencedlock.regrant_v1(l fencedlock.locks, r fencedlock.request_v1)
RETURNS text LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    IF l.claim = r.claim THEN
        r.lease_us := greatest(r.lease_us, l.until_us - r.now_us);
    ELSE
        -- As in grant_v1, this fails a check with an older snapshot, which may miss the commits of
        -- the holder that has detached. It may have to wait a moment for a check in progress.
        PERFORM FROM fencedlock.locks WHERE key = l.key AND era = l.era FOR UPDATE;
    END IF;
    l.claim := r.claim;
    l.holder := r.holder;
    RETURN concat_ws(
        chr(9),
        concat_ws(' ', 'granted', r.now_us, l.token, r.lease_us, l.abandoned::integer),
        fencedlock.set_lease_v1(l, r.lease_us, r.is_durable)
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

-- The hold of an exclusive lock, which is stored in the row of its name.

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

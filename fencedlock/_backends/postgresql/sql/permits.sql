-- The fast twins of add_hold_v1 and free_shared_v1, for one permit of a semaphore in its ordinary
-- state. They do nothing and return NULL in any other state. test_sql_fast_paths.py compares them.

-- Grants a permit if nobody waits. Returns the reply.
CREATE OR REPLACE FUNCTION fencedlock.grant_permit_v1(
    p_key text, p_claim text, p_holder text, p_now_us bigint, p_lease_us bigint, p_floor bigint,
    p_is_durable boolean, p_limit bigint
) RETURNS text LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    client text := split_part(p_claim, '/', 1);
    l record;
BEGIN
    SELECT
        ctid, p_now_us + ahead_us AS token, position(B'0' IN taken || B'0') - 1 AS slot,
        CASE WHEN holders > 0 THEN last_limit ELSE 0 END AS limit_in_use
    INTO l FROM fencedlock.locks
    WHERE ctid = (SELECT ctid FROM fencedlock.locks WHERE key = p_key ORDER BY era DESC LIMIT 1)
        AND kind = 'semaphore' AND permits < p_limit AND queue_from IS NULL
        AND abandoned_slots IS NULL AND tombstones_until_us < p_now_us
        AND grants + 1 < {GRANTS_PER_ROW} AND greatest(token, floor, p_floor) < p_now_us + ahead_us
        AND (holders = 0 OR p_now_us BETWEEN until_us AND soonest_us - 1)
    FOR NO KEY UPDATE NOWAIT;
    IF NOT FOUND THEN
        RETURN NULL;
    END IF;
    INSERT INTO fencedlock.holders VALUES (
        p_claim, p_key, l.token, l.token, 1, p_limit, ARRAY[l.slot], 'held', p_holder, p_now_us,
        p_now_us + p_lease_us, p_lease_us, 0, false, NULL
    ) ON CONFLICT (claim) DO NOTHING;
    IF NOT FOUND THEN  -- This is a repeated request.
        RETURN NULL;
    END IF;
    UPDATE fencedlock.locks SET
        token = l.token, since_us = p_now_us, until_us = p_now_us, grants = grants + 1,
        holders = holders + 1, permits = permits + 1, last_limit = p_limit,
        taken = overlay(taken PLACING B'1' FROM l.slot + 1),
        soonest_us = least(soonest_us, p_now_us + p_lease_us),
        clients = CASE WHEN client = ANY (clients) THEN clients
            ELSE client || clients[1:{CLIENTS_PER_ROW} - 1] END
    WHERE ctid = l.ctid;
    IF p_is_durable THEN
        PERFORM fencedlock.make_durable_v1();
    END IF;
    RETURN concat(
        'granted ', p_now_us, ' ', l.token, ' ', p_lease_us, ' 0 0,', p_limit, ',', l.slot, ' ',
        l.limit_in_use
    );
END $$;

-- Releases a permit whose token no open transaction has checked. Returns the reply.
CREATE OR REPLACE FUNCTION fencedlock.release_permit_v1(
    p_key text, p_claim text, p_grant bigint, p_now_us bigint, p_is_durable boolean
) RETURNS text LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    slot integer;
    l fencedlock.locks;
BEGIN
    -- A claimant tests the gate of an expired hold, and would take this operation for a check if it
    -- were rolled back and freed the mutex first.
    SELECT slots[1] INTO slot FROM fencedlock.holders
    WHERE claim = p_claim AND grant_number = p_grant AND permits = 1 AND state = 'held'
        AND until_us > p_now_us
    FOR NO KEY UPDATE NOWAIT;
    IF NOT FOUND OR NOT pg_try_advisory_xact_lock(fencedlock.token_gate_v1(p_key, p_grant)) THEN
        RETURN NULL;
    END IF;
    UPDATE fencedlock.locks SET
        until_us = p_now_us, holders = holders - 1, permits = permits - 1,
        released = fencedlock.with_release_v1(p_key, released, p_grant),
        taken = CASE WHEN holders > 1 THEN set_bit(taken, slot, 0) ELSE '' END,
        soonest_us = CASE WHEN holders > 1 THEN soonest_us END,
        clients = CASE WHEN holders > 1 THEN clients END
    WHERE ctid = (
        SELECT ctid FROM fencedlock.locks WHERE key = p_key ORDER BY era DESC LIMIT 1
        FOR NO KEY UPDATE NOWAIT
    ) AND abandoned_slots IS NULL AND p_now_us BETWEEN until_us AND soonest_us - 1
    RETURNING * INTO l;
    IF NOT FOUND THEN
        RETURN NULL;
    END IF;
    DELETE FROM fencedlock.holders WHERE claim = p_claim;
    RETURN concat_ws(chr(9), 'released', fencedlock.offer_v1(l, p_is_durable));
END $$;

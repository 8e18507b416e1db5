-- The steps of acquire_v1, for all kinds of lock.

-- Grants the lock to a claim that does not have it, or else lets the claim wait. Returns the reply.
-- own is the claim's row in the queue, or NULLs.
CREATE OR REPLACE FUNCTION fencedlock.enter_or_wait_v1(
    l fencedlock.locks, r fencedlock.request_v1, own fencedlock.waiters
) RETURNS text LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    caller fencedlock.waiters := own;
    admitted text[] := '{}';
    reply text;
    owner text := CASE WHEN l.until_us > r.now_us THEN l.claim END;
    left_us bigint := l.until_us - r.now_us;
BEGIN
    IF r.min_poll_us IS NOT NULL AND fencedlock.fits_v1(l, r.permits, r.permit_limit, r.now_us) THEN
        IF own.ticket IS NOT DISTINCT FROM l.queue_from THEN  -- It is first, or nobody waits.
            admitted := ARRAY[r.claim];
        ELSE
            caller.claim := r.claim;
            caller.permits := r.permits;
            caller.permit_limit := r.permit_limit;
            admitted := ARRAY(SELECT claim FROM fencedlock.admitted_v1(l, caller));
        END IF;
    END IF;
    IF l.kind = 'lock' THEN
        reply := fencedlock.grant_v1(l, r, r.claim = ANY (admitted));
    ELSE
        reply := fencedlock.grant_shared_v1(l, r, r.claim = ANY (admitted));
    END IF;
    IF reply IS NOT NULL THEN
        RETURN reply;
    END IF;
    IF l.soonest_us > 0 THEN  -- A shared lock has holders, and none of them lingers.
        owner := array_to_string(l.clients, ',');
        left_us := l.soonest_us - r.now_us;
    END IF;
    IF r.mode = 'try' THEN
        RETURN concat_ws(' ', 'busy', r.now_us, owner);
    END IF;
    -- Nobody is notified when a checked transaction ends, or if an admitted waiter fails to enter.
    reply := fencedlock.enqueue_v1(l, r, own, owner IS NULL OR admitted <> '{}');
    IF owner IS NULL THEN
        left_us := 0;
    END IF;
    RETURN concat_ws(' ', 'waiting', r.now_us, left_us, reply, owner);
END $$;

-- Returns the reply to a request for a lock with this row, which may be NULLs.
CREATE OR REPLACE FUNCTION fencedlock.answer_v1(l fencedlock.locks, r fencedlock.request_v1)
RETURNS text LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    h fencedlock.holders;
    own fencedlock.waiters;
BEGIN
    IF l.claim = r.claim THEN
        RETURN fencedlock.regrant_v1(l, r);
    ELSIF l.holders > 0 THEN
        h := fencedlock.load_hold_v1(r.claim);
        IF h.claim IS NOT NULL THEN
            RETURN fencedlock.regrant_shared_v1(h, r);
        END IF;
    END IF;
    IF l.queue_from IS NOT NULL OR l.tombstones_until_us >= r.now_us THEN
        SELECT * INTO own FROM fencedlock.waiters WHERE claim = r.claim;
        IF FOUND AND own.ticket IS NULL THEN
            RETURN 'gone ' || r.now_us;
        END IF;
    END IF;
    IF r.mode = 'attach' AND l.claim = r.detached AND l.until_us > r.now_us THEN
        RETURN fencedlock.regrant_v1(l, r);
    ELSIF r.mode IN ('attach', 'stay') AND own.ticket IS NULL THEN
        RETURN 'gone ' || r.now_us;
    END IF;
    IF l.key IS NULL THEN
        l := fencedlock.insert_v1(r.key, r.long_name);
    END IF;
    IF l.kind <> r.kind THEN
        l := fencedlock.change_kind_v1(l, r);
        IF l.kind <> r.kind THEN
            RETURN concat_ws(' ', 'refused', r.now_us, l.kind);
        END IF;
    END IF;
    RETURN fencedlock.enter_or_wait_v1(l, r, own);
END $$;

-- Removes the expired holds of a shared lock, and then calls answer_v1. If that makes room for
-- waiters, the reply has follow-ups that wake them. This transaction must not notify them itself,
-- because it may have to wait for the disk.
CREATE OR REPLACE FUNCTION fencedlock.expire_and_answer_v1(r fencedlock.request_v1)
RETURNS text LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    stored fencedlock.locks := fencedlock.load_v1(r.key, r.now_us);
    l fencedlock.locks := stored;
    reply text;
BEGIN
    IF fencedlock.is_outdated_v1(l, r.now_us) THEN
        l := fencedlock.expire_v1(l, r.now_us, false);
        PERFORM fencedlock.save_v1(l) WHERE l IS DISTINCT FROM stored;
    END IF;
    reply := fencedlock.answer_v1(l, r);
    -- As for an exclusive lock, only a claim that is kept out terminates frozen transactions.
    IF l.soonest_us = 0 AND split_part(reply, ' ', 1) IN ('busy', 'waiting', 'refused') THEN
        IF fencedlock.terminate_lingering_v1(r.key) THEN
            RETURN fencedlock.expire_and_answer_v1(r);
        END IF;
    END IF;
    IF r.kind <> 'lock' THEN
        reply := concat_ws(' ', reply, CASE WHEN l.holders > 0 THEN l.last_limit ELSE 0 END);
    END IF;
    IF l.holders < stored.holders THEN
        RETURN concat_ws(chr(9), reply, (
            SELECT string_agg(
                CASE WHEN bell IS NULL THEN 'poll ' ELSE 'notify ' END || claim, chr(9)
            )
            FROM fencedlock.to_wake_v1(fencedlock.load_v1(r.key, r.now_us))
        ));
    END IF;
    RETURN reply;
END $$;

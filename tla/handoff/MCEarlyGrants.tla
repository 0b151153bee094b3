---------------------------- MODULE MCEarlyGrants ----------------------------
(* Adds early grants to the bounded model of ExclusiveHandoff.               *)
EXTENDS MCExclusiveHandoff, EarlyProof

MCEarlyNext == (MCNext /\ Remember) \/ \E k \in known : GrantReleased(k)

MCEarlySpec == MCInit /\ known = {} /\ [][MCEarlyNext]_<<vars, known>>

\* View omits old releases, so each state is listed with the hosts that it still waits for. This needs a model
\* without loss. A state whose grant can never be accepted no longer matters.
EarlyView ==
    <<View, {[k EXCEPT !.pending = Unreleased(k), !.epoch = IF EpochsMatter THEN @ ELSE 0] :
                k \in {x \in known : Useful(Grant(x.slot, x.owner, x.since, x.fence, x.epoch))}}>>

\* Must fail: a host serves under a grant that precedes the confirmation, and the slot has moved on.
NeverServedBeforeConfirmation ==
    ~\E i \in Incarnations, s \in Slots :
        (Holds(i, s) /\ grant[i][s].since > 1 /\ i # owner[s] /\ Cardinality(pending[s]) = 2)
=============================================================================

----------------------------- MODULE EarlyProof -----------------------------
(* Extends the inductive invariant of ExclusiveProof to early grants. Each   *)
(* known state may still become a grant, so the lemmas about grants must     *)
(* already hold for it, except for the hosts that it waits for. `make prove` *)
(* shows that every step of EarlyNext preserves the lemmas of both modules,  *)
(* and TLC also checks them in MCEarlyGrants_Lemmas. See tla/Proofs.md.      *)
EXTENDS ExclusiveProof, EarlyGrants

\* Incarnation i neither holds a grant of slot s from move n or earlier, nor can accept one.
Spent(i, s, n) == Ended(i) \/ (n < table[i].since[s] /\ (Holds(i, s) => grant[i][s].since > n))

-----------------------------------------------------------------------------
\* A known state is from the log's history, as in GrantsToOwners and TablesAgree.
KnownStatesAreOld ==
    \A k \in known :
        /\ k.slot \in Slots /\ k.owner \in issued /\ k.epoch <= epoch
        /\ k.since <= since[k.slot]
        /\ k.fence \in 1..fence[k.slot]
        /\ (k.since = since[k.slot] => k.owner = owner[k.slot])
        /\ (k.since < since[k.slot] => k.fence < fence[k.slot])
        /\ \A t \in Tables : (t.version >= k.since => t.since[k.slot] >= k.since)

\* A release stays true of a known move, even after the slot has moved again.
ReleasesOutliveMoves ==
    \A k \in known, m \in Messages("released") :
        ((m.slot = k.slot /\ m.upto >= k.since /\ grant[m.from][m.slot].live)
            => grant[m.from][m.slot].since >= k.since)

\* A known state waits for every other incarnation that could still use an earlier grant, sent or not.
KnownStatesAwaitEarlierOwners ==
    \A k \in known :
        LET Awaits(i, n, f) ==
                (i # k.owner /\ n <= k.since)
                    => (n < k.since /\ f < k.fence /\ (i \in k.pending \/ Spent(i, k.slot, n)))
        IN /\ \A m \in Granted(k.slot) : Awaits(m.to, m.since, m.fence)
           /\ \A j \in known : (j.slot = k.slot => Awaits(j.owner, j.since, j.fence))

\* A deposed leader's grant is useless once the log has forgotten its owner, or another incarnation has a later grant.
LateGrantsAreSpent ==
    \A k \in known :
        /\ ((k.owner # owner[k.slot] /\ k.owner \notin pending[k.slot]) => Spent(k.owner, k.slot, k.since))
        /\ \A m \in Granted(k.slot) :
               ((m.to # k.owner /\ k.since <= m.since) => (k.fence < m.fence /\ Spent(k.owner, k.slot, k.since)))
=============================================================================

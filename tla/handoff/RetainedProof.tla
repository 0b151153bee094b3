---------------------------- MODULE RetainedProof ----------------------------
(* An inductive invariant showing that no actor is active twice in           *)
(* RetainedActors, for any number of hosts and moves. See ExclusiveProof.    *)
EXTENDS RetainedActors

\* The slot moves in every version.
VersionsAreMoves == \A v \in 1..version : since[v] = v

\* A grant is from a version in which the host was the owner.
HoldersAreOwners ==
    \A h \in Hosts, p \in Parts :
        (grant[h][p] # 0 => (alive[h] /\ grant[h][p] <= table[h] /\ owner[grant[h][p]] = h))

\* What a host reported stays true: it holds nothing older, and never will.
ReportsAreTrue ==
    \A h \in Hosts, p \in Parts :
        /\ reported[h][p] <= table[h]
        /\ (grant[h][p] # 0 => grant[h][p] >= reported[h][p])

\* The host can accept no grant from before v, because its table is newer than every such version
\* that it owned.
IsPast(h, v) == \A u \in 1..(v - 1) : (owner[u] = h => table[h] > u)

\* A host that is neither owner nor pending in a version holds no older grant and cannot accept one.
OthersAreClear ==
    \A v \in 1..version, h \in Hosts :
        ((h # owner[v] /\ h \notin pending[v] /\ alive[h])
            => (IsPast(h, v) /\ \A p \in Parts : (grant[h][p] = 0 \/ grant[h][p] >= v)))

\* While a host has a grant for a part, no other host has one, or can get an older one.
OwnersAreAlone ==
    \A g, h \in Hosts, p \in Parts :
        ((g # h /\ grant[g][p] # 0 /\ alive[h]) => (grant[h][p] = 0 /\ IsPast(h, grant[g][p])))

-----------------------------------------------------------------------------
\* A report is never taken back.
ReportsStay == [][\A h \in Hosts, p \in Parts : (reported'[h][p] >= reported[h][p])]_vars
=============================================================================

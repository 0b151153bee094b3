----------------------------- MODULE NewClusters -----------------------------
(* A new cluster replaces one whose disks are lost, and an agent recreates   *)
(* its namespace there. Shards have no state store, so nothing tells the new *)
(* cluster about the old one's fencing tokens and leases. It takes the       *)
(* generation of its tokens from the clock. Before the first grant, it waits *)
(* for one lease, and until the clock has passed that generation.            *)
(*                                                                           *)
(* The module assumes that the old replicas are stopped, and that the new    *)
(* cluster's clock is not behind theirs (ClockErrors). If the old namespace  *)
(* had a longer lease than the new one gets, the operator must wait for it   *)
(* (OperatorWaits), as before a restore.                                     *)
(*                                                                           *)
(* There is one shard. ExclusiveHandoff covers its moves within a cluster,   *)
(* Leases the drift of clocks, and NamespaceLives a restore.                 *)
(*                                                                           *)
(* In the code: LeaderEpoch.build_shard_namespace in server/leader/epoch.py, *)
(* and create in core/state/slot_membership.py.                              *)
EXTENDS Naturals, TLC

CONSTANTS
  Agents,
  Lease, LongerLease, \* the replicas' default, and what an operator may raise it to
  GenerationLength,   \* for how long the clock gives the same generation
  ClockErrors,        \* by how much a new cluster's clock may be behind real time
  OperatorWaits,
  MaxTime, MaxGrants

VARIABLES
  \* @owner: server
  exists,             \* whether the cluster has the namespace
  fence,              \* the highest token that the cluster has used for the name, even if it is deleted
  lease,
  grantsFrom,         \* when the tombstone for earlier agents ends
  owner,              \* the agent that got the last grant from this cluster, or Nobody
  \* @owner: agent
  expires,            \* when each agent's lease ends
  \* @owner: environment
  now,
  behind,             \* the error of this cluster's clock
  startsAt,           \* when the operator starts this cluster
  granted             \* the last token that any cluster granted, and the number of grants

vars == <<exists, fence, lease, grantsFrom, owner, expires, now, behind, startsAt, granted>>

Nobody == "nobody"
Highest(a, b) == IF a > b THEN a ELSE b
Clock == IF now > behind THEN now - behind ELSE 0
FirstToken == (Clock \div GenerationLength) * (MaxGrants + 1)
RestOfGeneration == GenerationLength - (Clock % GenerationLength)
Serves(a) == now < expires[a]
IsReleased == IF owner = Nobody THEN TRUE ELSE ~Serves(owner)

Init ==
    /\ exists = FALSE /\ fence = 0 /\ lease = Lease /\ grantsFrom = 0 /\ owner = Nobody
    /\ expires = [a \in Agents |-> 0]
    /\ now = 0 /\ behind = 0 /\ startsAt = 0
    /\ granted = [fence |-> 0, count |-> 0]

-----------------------------------------------------------------------------
\* The cluster's steps that wait for real time count as the environment's, like WaitRunsOut in ExclusiveHandoff.
\* @actor: environment
Create ==
    /\ ~exists /\ now >= startsAt
    /\ exists' = TRUE
    /\ fence' = Highest(fence, FirstToken)
    /\ grantsFrom' = now + Highest(lease, RestOfGeneration)
    /\ UNCHANGED <<lease, owner, expires, now, behind, startsAt, granted>>

\* @actor: environment
Grant(a) ==
    /\ exists /\ now >= grantsFrom /\ IsReleased
    /\ granted.count < MaxGrants
    /\ owner' = a
    /\ fence' = fence + 1
    /\ expires' = [expires EXCEPT ![a] = Highest(@, now + lease)]
    /\ granted' = [fence |-> fence + 1, count |-> granted.count + 1]
    /\ UNCHANGED <<exists, lease, grantsFrom, now, behind, startsAt>>

\* @actor: environment
Renew ==
    /\ exists /\ ~IsReleased
    /\ expires' = [expires EXCEPT ![owner] = Highest(@, now + lease)]
    /\ UNCHANGED <<exists, fence, lease, grantsFrom, owner, now, behind, startsAt, granted>>

\* @actor: server
Lengthen ==
    /\ exists
    /\ lease' = LongerLease
    /\ UNCHANGED <<exists, fence, grantsFrom, owner, expires, now, behind, startsAt, granted>>

\* Only a namespace without members and tombstones can be deleted.
\* @actor: environment
Delete ==
    /\ exists /\ now >= grantsFrom /\ IsReleased
    /\ exists' = FALSE /\ lease' = Lease /\ grantsFrom' = 0 /\ owner' = Nobody
    /\ UNCHANGED <<fence, expires, now, behind, startsAt, granted>>

-----------------------------------------------------------------------------
\* The replicas stop and lose everything. Their agents keep serving until their leases end.
\* @actor: environment
Replace ==
    /\ exists' = FALSE /\ fence' = 0 /\ lease' = Lease /\ grantsFrom' = 0 /\ owner' = Nobody
    /\ behind' \in ClockErrors
    /\ startsAt' = IF OperatorWaits /\ lease > Lease THEN now + lease ELSE startsAt
    /\ UNCHANGED <<expires, now, granted>>

\* @actor: environment
Tick ==
    /\ now < MaxTime
    /\ now' = now + 1
    /\ UNCHANGED <<exists, fence, lease, grantsFrom, owner, expires, behind, startsAt, granted>>

Next == Create \/ Renew \/ Lengthen \/ Delete \/ Replace \/ Tick \/ \E a \in Agents : Grant(a)

Spec == Init /\ [][Next]_vars

-----------------------------------------------------------------------------
SingleActivation == \A a, b \in Agents : (a # b => ~(Serves(a) /\ Serves(b)))

\* Each grant has a higher fencing token than the one before it, whichever cluster gave that.
FenceMonotonic == [][granted' # granted => granted'.fence > granted.fence]_vars

TypeOK ==
    /\ exists \in BOOLEAN /\ fence \in Nat /\ lease \in {Lease, LongerLease} /\ grantsFrom \in Nat
    /\ owner \in Agents \cup {Nobody}
    /\ expires \in [Agents -> Nat]
    /\ now \in 0..MaxTime /\ behind \in ClockErrors \cup {0} /\ startsAt \in Nat

\* For TLC: agents are symmetric.
Symmetry == Permutations(Agents)
=============================================================================

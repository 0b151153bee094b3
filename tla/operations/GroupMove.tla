------------------------------ MODULE GroupMove ------------------------------
(***************************************************************************)
(* Moving a cluster to another replica group (`callboard resize`). The old *)
(* group retires with a log entry that names its successor. The successor  *)
(* imports the final state and continues as after a leader change.         *)
(*                                                                         *)
(* A group applies commands sequentially, as ReplicatedLog justifies. Its  *)
(* state is one slot and a set of operator changes. Commands and responses *)
(* may be lost, delayed or duplicated, and backups are kept forever.       *)
(*                                                                         *)
(* In the code: `core/state/moves.py` (End, Take), `cli/resize.py` (the      *)
(* order of the commands), `server/leader/epoch.py` (StartEpoch).          *)
(***************************************************************************)
EXTENDS Integers

CONSTANTS
  Groups,
  First,          \* the group that has the cluster at first; all others await a state
  Hosts,
  Changes

None == "none"

VARIABLES
  \* @owner: group
  slotOwner,      \* the host that owns the slot; None before the group has a state
  changes,        \* the changes in its state
  successor,      \* the successor that it named on retiring, or None
  epoch,
  serves,         \* the epoch in which its newest leader serves hosts, or 0
  waited,         \* this leader has waited until the last lease of the slot's owner was over
  \* @owner: network
  awaiting,       \* groups that await a state, as operators read it
  backups,        \* states that operators have in files
  \* @owner: host
  lease,          \* whether the host may serve the slot
  \* @owner: ghost
  acknowledged

groupVars == <<slotOwner, changes, successor, epoch, serves, waited>>
vars == <<groupVars, awaiting, backups, lease, acknowledged>>

HasState(g) == slotOwner[g] # None
Leads(g) == HasState(g) /\ successor[g] = None
Max(a, b) == IF a > b THEN a ELSE b

Init ==
  /\ \E h \in Hosts : slotOwner = [g \in Groups |-> IF g = First THEN h ELSE None]
  /\ changes = [g \in Groups |-> {}]
  /\ successor = [g \in Groups |-> None]
  /\ epoch = [g \in Groups |-> 1]
  /\ serves = [g \in Groups |-> IF g = First THEN 1 ELSE 0]
  /\ waited = [g \in Groups |-> FALSE]
  /\ awaiting = Groups \ {First}
  /\ backups = {}
  /\ lease = [h \in Hosts |-> FALSE]
  /\ acknowledged = {}

-----------------------------------------------------------------------------
(* Normal operation. *)

(* Operator commands carry no epoch, so a delayed one may reach any leader. *)
\* @actor: group g
Change(g) ==
  /\ Leads(g)
  /\ \E c \in Changes \ changes[g] :
       /\ changes' = [changes EXCEPT ![g] = @ \cup {c}]
       /\ acknowledged' = acknowledged \cup {c}
  /\ UNCHANGED <<slotOwner, successor, epoch, serves, waited, awaiting, backups, lease>>

(* A new leader takes over, possibly without the old one noticing. *)
\* @actor: group g
StartEpoch(g) ==
  /\ epoch' = [epoch EXCEPT ![g] = @ + 1]
  /\ serves' = [serves EXCEPT ![g] = IF Leads(g) THEN epoch[g] + 1 ELSE 0]
  /\ waited' = [waited EXCEPT ![g] = FALSE]
  /\ UNCHANGED <<slotOwner, changes, successor, awaiting, backups, lease, acknowledged>>

(* A leader serves until another epoch begins. It may learn of that late, so its log has to confirm each renewal. *)
Confirmed(g) == serves[g] = epoch[g]

(***************************************************************************)
(* Leader and host act in one step. A lease counts from the request, so a  *)
(* late reply cannot extend it.                                            *)
(***************************************************************************)
\* @actor: group g, host h
Renew(g, h) ==
  /\ Confirmed(g)
  /\ slotOwner[g] = h
  /\ lease' = [lease EXCEPT ![h] = TRUE]
  /\ waited' = [waited EXCEPT ![g] = FALSE]
  /\ UNCHANGED <<slotOwner, changes, successor, epoch, serves, awaiting, backups, acknowledged>>

\* @actor: host h
Expire(h) ==
  /\ lease[h]
  /\ lease' = [lease EXCEPT ![h] = FALSE]
  /\ UNCHANGED <<groupVars, awaiting, backups, acknowledged>>

(* The timing assumption: a leader's wait outlasts any lease from before its epoch. *)
\* @actor: environment
WaitRunsOut(g) ==
  /\ Confirmed(g)
  /\ ~lease[slotOwner[g]]
  /\ ~waited[g]
  /\ waited' = [waited EXCEPT ![g] = TRUE]
  /\ UNCHANGED <<slotOwner, changes, successor, epoch, serves, awaiting, backups, lease, acknowledged>>

(* The leader gives the slot of a silent host to another one. *)
\* @actor: group g
GiveSlot(g) ==
  /\ Confirmed(g)
  /\ waited[g]
  /\ \E h \in Hosts \ {slotOwner[g]} : slotOwner' = [slotOwner EXCEPT ![g] = h]
  /\ waited' = [waited EXCEPT ![g] = FALSE]
  /\ UNCHANGED <<changes, successor, epoch, serves, awaiting, backups, lease, acknowledged>>

-----------------------------------------------------------------------------
(* The move. *)

(* The group retires by starting an epoch with no leader, so nothing more can be confirmed. *)
\* @actor: group g
End(g) ==
  /\ Leads(g)
  /\ \E x \in awaiting \ {g} : successor' = [successor EXCEPT ![g] = x]
  /\ epoch' = [epoch EXCEPT ![g] = @ + 1]
  /\ UNCHANGED <<slotOwner, changes, serves, waited, awaiting, backups, lease, acknowledged>>

(* An operator fetches a group's state, any number of times, even after it has retired. *)
\* @actor: group g
Backup(g) ==
  /\ HasState(g)
  /\ backups' = backups \cup
       {[successor |-> successor[g], slotOwner |-> slotOwner[g], changes |-> changes[g], epoch |-> epoch[g]]}
  /\ UNCHANGED <<groupVars, awaiting, lease, acknowledged>>

\* @actor: group g
Take(g) ==
  /\ ~HasState(g)
  /\ \E b \in backups :
       /\ b.successor = g
       /\ slotOwner' = [slotOwner EXCEPT ![g] = b.slotOwner]
       /\ changes' = [changes EXCEPT ![g] = b.changes]
       /\ epoch' = [epoch EXCEPT ![g] = Max(@, b.epoch) + 1]
  /\ awaiting' = awaiting \ {g}
  /\ UNCHANGED <<successor, serves, waited, backups, lease, acknowledged>>

Next ==
  \/ \E g \in Groups :
       \/ Change(g)
       \/ StartEpoch(g)
       \/ WaitRunsOut(g)
       \/ GiveSlot(g)
       \/ End(g)
       \/ Backup(g)
       \/ Take(g)
       \/ \E h \in Hosts : Renew(g, h)
  \/ \E h \in Hosts : Expire(h)

Spec == Init /\ [][Next]_vars

-----------------------------------------------------------------------------
(* At most one group can change the cluster. *)
OneGroupLeads == \A g, k \in Groups : Leads(g) /\ Leads(k) => g = k

(* The group that leads has every change that any group has acknowledged. *)
NothingLost == \A g \in Groups : Leads(g) => acknowledged \subseteq changes[g]

(* No two hosts serve the slot, whichever groups gave them their leases. *)
OneHostServes == \A h, i \in Hosts : lease[h] /\ lease[i] => h = i

(* If the operator keeps retrying, a retired group's successor eventually serves hosts. *)
MoveCompletes == \A g \in Groups : successor[g] # None ~> \E x \in Groups : Leads(x) /\ Confirmed(x)

Fairness ==
  \A g \in Groups : WF_vars(Backup(g)) /\ WF_vars(Take(g)) /\ WF_vars(StartEpoch(g))
=============================================================================

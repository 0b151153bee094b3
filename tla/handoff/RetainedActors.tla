--------------------------- MODULE RetainedActors ---------------------------
(* How one slot of an exclusive namespace moves while an actor of it still   *)
(* has a turn: everybody else in the slot moves at once, and the actor when  *)
(* its turn is over.                                                         *)
(*                                                                           *)
(* The slot has two parts here: the one actor whose turn may be long, and    *)
(* the rest.  They share owner, since and pending in the replicated state.   *)
(* A host ends its right to each part by itself, and reports each.  A leader *)
(* grants a part to the owner as soon as every earlier owner has reported    *)
(* that part, and proposes to empty pending when all have reported both.     *)
(*                                                                           *)
(* A report is a fact that does not age: "when I had table v, I held no      *)
(* right to this part from before v, and I never will again".  So it does    *)
(* not matter which leader heard it, and a grant that was true once stays    *)
(* true however late it arrives.  That is why leaders and grants on their    *)
(* way need no variables: Serve is a grant of any leader, also of a deposed  *)
(* one that knows only the table of version v, and its acceptance.           *)
(*                                                                           *)
(* A lease that lapses ends the rights to both parts, and the host may get   *)
(* new ones.  Left out, because ExclusiveHandoff has them: the fences that   *)
(* tell these rights apart, incarnations that return, several slots.         *)
EXTENDS Naturals

CONSTANTS
  Hosts,
  MaxVersion

ASSUME MaxVersion >= 1

VARIABLES
  \* @owner: network
  \* What the log has committed. Leaders and their tables and grants carry it to every host.
  version,          \* of the newest table
  pending,          \* by version: earlier owners that may hold a right
  members,
  owner, since,     \* by version: the tables
  \* @owner: host
  table,            \* the version that the host has installed
  grant,            \* by part: since of the right that the host has, or 0
  alive,
  \* @owner: network
  reported          \* by host and part: the highest version of a report, or 0

vars == <<version, pending, members, owner, since, table, grant, alive, reported>>

Parts == {"actor", "rest"}
Versions == 1..MaxVersion

Init ==
    /\ version = 1
    /\ members = Hosts
    /\ \E h \in Hosts :
           /\ owner = [v \in Versions |-> h]
           /\ grant = [g \in Hosts |-> [p \in Parts |-> IF g = h THEN 1 ELSE 0]]
    /\ since = [v \in Versions |-> 1]
    /\ pending = [v \in Versions |-> {}]
    /\ table = [h \in Hosts |-> 1]
    /\ alive = [h \in Hosts |-> TRUE]
    /\ reported = [h \in Hosts |-> [p \in Parts |-> 0]]

-----------------------------------------------------------------------------
(* The replicated state and its leaders.                                     *)

\* @actor: server
Move(o) ==
    /\ version < MaxVersion
    /\ o \in members
    /\ o # owner[version]
    /\ version' = version + 1
    /\ owner' = [owner EXCEPT ![version + 1] = o]
    /\ since' = [since EXCEPT ![version + 1] = version + 1]
    /\ pending' = [pending EXCEPT ![version + 1] = pending[version] \cup {owner[version]}]
    /\ UNCHANGED <<members, table, grant, alive, reported>>

\* A host that does not own the slot (any more) is removed: it is dead, or only silent.
\* @actor: server
Remove(h) ==
    /\ h \in members
    /\ h # owner[version]
    /\ members' = members \ {h}
    /\ UNCHANGED <<version, pending, owner, since, table, grant, alive, reported>>

\* The log empties pending: every earlier owner has let go of everything.
\* @actor: server
Confirm ==
    /\ pending[version] # {}
    /\ \A h \in pending[version], p \in Parts : reported[h][p] >= since[version]
    /\ pending' = [pending EXCEPT ![version] = {}]
    /\ UNCHANGED <<version, members, owner, since, table, grant, alive, reported>>

\* A removed host is gone for certain, by its farewell or because its last lease has run out.
\* @actor: environment
GoneForCertain(h) ==
    /\ h \notin members
    /\ ~alive[h]
    /\ h \in pending[version]
    /\ pending' = [pending EXCEPT ![version] = @ \ {h}]
    /\ UNCHANGED <<version, members, owner, since, table, grant, alive, reported>>

\* A leader that knows the table of version v grants a part of the slot, and the owner takes it: the
\* grant is of the table that the host has, and no earlier right of the host to this part lives.
\* @actor: host h
Serve(h, p, v) ==
    /\ v <= version
    /\ owner[v] = h
    /\ \A g \in pending[v] : reported[g][p] >= since[v]
    /\ alive[h]
    /\ since[table[h]] = since[v]
    /\ grant[h][p] = 0
    /\ grant' = [grant EXCEPT ![h][p] = since[v]]
    /\ UNCHANGED <<version, pending, members, owner, since, table, alive, reported>>

-----------------------------------------------------------------------------
(* Hosts.                                                                    *)

\* Any newer table, whatever was skipped: also one that is no longer the newest.
\* @actor: host h
Install(h) ==
    /\ alive[h]
    /\ \E v \in (table[h] + 1)..version : table' = [table EXCEPT ![h] = v]
    /\ UNCHANGED <<version, pending, members, owner, since, grant, alive, reported>>

\* A part that the table took away is let go: the rest after the drain, the actor when its turn is over.
\* @actor: host h
Release(h, p) ==
    /\ alive[h]
    /\ grant[h][p] # 0
    /\ grant[h][p] # since[table[h]]
    /\ grant' = [grant EXCEPT ![h][p] = 0]
    /\ UNCHANGED <<version, pending, members, owner, since, table, alive, reported>>

\* A renewal tells of both parts.
\* @actor: host h
Report(h) ==
    /\ alive[h]
    /\ reported' = [reported EXCEPT ![h] = [p \in Parts |->
                       IF grant[h][p] \in {0, since[table[h]]} THEN table[h] ELSE reported[h][p]]]
    /\ reported' # reported
    /\ UNCHANGED <<version, pending, members, owner, since, table, grant, alive>>

\* The lease runs out, and starts again with the next answer: the host holds nothing, and retains no actor any more.
\* @actor: environment
Lapse(h) ==
    /\ alive[h]
    /\ \E p \in Parts : grant[h][p] # 0
    /\ grant' = [grant EXCEPT ![h] = [p \in Parts |-> 0]]
    /\ UNCHANGED <<version, pending, members, owner, since, table, alive, reported>>

\* The process dies, or its last lease runs out, or it has let go of everything and leaves.
\* @actor: environment
Die(h) ==
    /\ alive[h]
    /\ alive' = [alive EXCEPT ![h] = FALSE]
    /\ grant' = [grant EXCEPT ![h] = [p \in Parts |-> 0]]
    /\ UNCHANGED <<version, pending, members, owner, since, table, reported>>

-----------------------------------------------------------------------------
Next ==
    \/ Confirm
    \/ \E h \in Hosts : Move(h) \/ Remove(h) \/ GoneForCertain(h) \/ Install(h) \/ Report(h) \/ Lapse(h) \/ Die(h)
    \/ \E h \in Hosts, p \in Parts : Release(h, p) \/ (\E v \in Versions : Serve(h, p, v))

Spec == Init /\ [][Next]_vars

(* Fairness: hosts install, let go of idle actors, and report; leaders       *)
(* remove the dead; removed hosts lose their lease.  Of the end of the       *)
(* actor's turn nothing is assumed but in TurnsEnd.                          *)
Fair ==
    /\ \A h \in Hosts :
           /\ WF_vars(Install(h))
           /\ WF_vars(GoneForCertain(h))
           /\ WF_vars(Release(h, "rest"))
           /\ WF_vars(Report(h))
           /\ WF_vars(~alive[h] /\ Remove(h))
           /\ WF_vars(h \notin members /\ Die(h))
    /\ WF_vars(\E h \in Hosts : Serve(h, "rest", version))

TurnsEnd ==
    /\ \A h \in Hosts : WF_vars(Release(h, "actor"))
    /\ WF_vars(\E h \in Hosts : Serve(h, "actor", version))

-----------------------------------------------------------------------------
\* Two hosts never have a right to the same part, so that no actor is active twice.
SingleActivation ==
    \A p \in Parts, g, h \in Hosts : (g # h => (grant[g][p] = 0 \/ grant[h][p] = 0))

PendingCoversGrants ==
    \A p \in Parts, h \in Hosts : (grant[h][p] # 0 => (h = owner[version] \/ h \in pending[version]))

\* An owner that lives serves the rest of the slot again and again, also while the actor's turn goes on for ever.
Served(p) == alive[owner[version]] => grant[owner[version]][p] = since[version]
OthersServed == []<>Served("rest")

\* It serves the actor too, if turns end.
ActorServed == []<>Served("actor")

TypeOK ==
    /\ version \in Versions
    /\ members \subseteq Hosts /\ owner[version] \in members
    /\ \A v \in Versions : owner[v] \in Hosts /\ pending[v] \subseteq Hosts /\ since[v] \in 1..v
    /\ \A h \in Hosts : table[h] \in 1..version /\ alive[h] \in BOOLEAN
    /\ \A h \in Hosts, p \in Parts : grant[h][p] \in 0..version /\ reported[h][p] \in 0..version
=============================================================================

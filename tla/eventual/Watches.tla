-------------------------------- MODULE Watches -------------------------------
(* A router follows the table through a watch, under the exclusive and the   *)
(* eventual policy. Unlike a host, it is not a member and never reports to   *)
(* the leader. Any replica serves the watch from its own applied state,      *)
(* which may lag behind the router's table or stop advancing.                *)
(*                                                                           *)
(* Watches do not affect each other, so there is only one. A table is the    *)
(* set of the changes that it includes, numbered by version.                 *)
(*                                                                           *)
(* Not modelled: time, digests, other clusters (ClusterIdentity), and the    *)
(* order in which a router tries the replicas.                               *)
(*                                                                           *)
(* In the code: placement/watch.py, server/hosts/table_streams.py.                     *)
EXTENDS Naturals

CONSTANTS
  Replicas,     \* numbers from 1
  MaxVersion,
  MaxFaults

VARIABLES
  \* @owner: replica
  applied,      \* the version that it has applied
  \* @owner: router
  version,
  table,
  \* @owner: network
  committed,    \* the newest version in the log
  health,       \* by replica: "healthy", "isolated" (knows no leader) or "frozen" (sends nothing)
  stream,       \* the watch: its replica, the version last sent, and the update in flight
  \* @owner: environment
  faults

vars == <<applied, version, table, committed, health, stream, faults>>

Closed == [replica |-> 0, cursor |-> 0, updates |-> {}]

Init ==
    /\ committed = 0 /\ applied = [r \in Replicas |-> 0] /\ health = [r \in Replicas |-> "healthy"]
    /\ version = 0 /\ table = {} /\ stream = Closed /\ faults = 0

-----------------------------------------------------------------------------
\* @actor: environment
Commit ==
    /\ committed < MaxVersion /\ committed' = committed + 1
    /\ UNCHANGED <<applied, version, table, health, stream, faults>>

\* A replica skips versions when it installs a snapshot of the log.
\* @actor: replica r
Apply(r) ==
    /\ health[r] = "healthy"
    /\ \E v \in (applied[r] + 1)..committed : applied' = [applied EXCEPT ![r] = v]
    /\ UNCHANGED <<version, table, committed, health, stream, faults>>

\* A delta from the cursor, or a whole table (from 0). A heartbeat has from = to.
\* @actor: replica r
SendUpdate(r) ==
    /\ stream.replica = r /\ stream.updates = {} /\ health[r] # "frozen"
    /\ \E from \in {0, stream.cursor} :
           /\ from <= applied[r] /\ (stream.cursor = applied[r] => from = applied[r])
           /\ stream' = [stream EXCEPT
                  !.cursor = applied[r],
                  !.updates = {[from |-> from, to |-> applied[r], leaderKnown |-> health[r] = "healthy"]}]
    /\ UNCHANGED <<applied, version, table, committed, health, faults>>

\* @actor: router
Open(r) ==
    /\ stream = Closed
    /\ stream' = [replica |-> r, cursor |-> version, updates |-> {}]
    /\ UNCHANGED <<applied, version, table, committed, health, faults>>

\* The router leaves a replica that offers an older table or knows no leader.
\* @actor: router
RecvUpdate ==
    /\ \E u \in stream.updates :
           /\ IF u.to > version
              THEN version' = u.to /\ table' = (IF u.from = 0 THEN {} ELSE table) \cup (u.from + 1)..u.to
              ELSE UNCHANGED <<version, table>>
           /\ stream' = IF u.to >= version /\ u.leaderKnown THEN [stream EXCEPT !.updates = {}] ELSE Closed
    /\ UNCHANGED <<applied, committed, health, faults>>

\* @actor: router
LeaveSilentReplica ==
    /\ stream # Closed /\ health[stream.replica] = "frozen"
    /\ stream' = Closed
    /\ UNCHANGED <<applied, version, table, committed, health, faults>>

-----------------------------------------------------------------------------
Fault == faults < MaxFaults /\ faults' = faults + 1

\* Replicas have lagged for so long (OLDER_TABLES_S) that the router assumes a rollback and takes their table.
\* @actor: environment
AcceptOlderTable ==
    /\ Fault
    /\ \E u \in stream.updates : u.leaderKnown /\ u.to < version /\ version' = u.to /\ table' = 1..u.to
    /\ stream' = [stream EXCEPT !.updates = {}]
    /\ UNCHANGED <<applied, committed, health>>

\* @actor: environment
ChangeHealth(r) ==
    /\ Fault
    /\ \E h \in {"healthy", "isolated", "frozen"} \ {health[r]} : health' = [health EXCEPT ![r] = h]
    /\ UNCHANGED <<applied, version, table, committed, stream>>

\* The watch breaks. If its replica has restarted, that replica replays its log.
\* @actor: environment
Break ==
    /\ Fault /\ stream # Closed /\ stream' = Closed
    /\ applied' \in {applied, [applied EXCEPT ![stream.replica] = 0]}
    /\ UNCHANGED <<version, table, committed, health>>

Next ==
    \/ \E r \in Replicas : Apply(r) \/ SendUpdate(r) \/ Open(r) \/ ChangeHealth(r)
    \/ Commit \/ RecvUpdate \/ LeaveSilentReplica \/ AcceptOlderTable \/ Break

\* A router that keeps reconnecting eventually tries a healthy replica. Faults need not heal.
Fair ==
    /\ WF_vars(\E r \in Replicas : Apply(r)) /\ WF_vars(\E r \in Replicas : SendUpdate(r))
    /\ WF_vars(RecvUpdate) /\ WF_vars(LeaveSilentReplica)
    /\ SF_vars(\E r \in Replicas : health[r] = "healthy" /\ Open(r))

Spec == Init /\ [][Next]_vars /\ Fair

-----------------------------------------------------------------------------
TableAgreement == version <= committed /\ table = 1..version

TableMonotonic == [][version' >= version \/ AcceptOlderTable]_vars

\* If one replica stays healthy, the router gets the newest table and keeps it.
Convergence == <>[]((\E r \in Replicas : health[r] = "healthy") => version = committed)
=============================================================================

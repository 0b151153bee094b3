------------------------ MODULE EventualDissemination ------------------------
(***************************************************************************)
(* The `eventual' policy: hosts apply deltas immediately, and a            *)
(* partitioned host keeps serving from its last table.                     *)
(*                                                                         *)
(* Modelled: deltas that span one or more versions, starting from the      *)
(* version that the leader believes a host has; gaps from loss and         *)
(* reordering; digest checks by host and leader; snapshots for hosts that  *)
(* are new, corrupt or behind the retained history; removal of silent but  *)
(* live hosts, and their return as new incarnations; leader changes;       *)
(* permanent partitions; an optional isolation limit after which a host    *)
(* stops.                                                                  *)
(*                                                                         *)
(* Not modelled: streams (subsumed by loss and reordering), time,          *)
(* consensus, hashing (a digest is the table itself), and turns (a host    *)
(* counts as running every actor that it would admit). Delayed messages    *)
(* cover deposed leaders, which can only send deltas or snapshots of       *)
(* committed versions.                                                     *)
(***************************************************************************)

\* Above an action, @code names its Python function, and @check what tests it.
\* To check the code against this module, after `make setup`:
\*     .venv/bin/python -m harness.traces --spec EventualDissemination
\*     .venv/bin/python -m pytest tests/core/hosts/test_walks.py -k eventual
EXTENDS Naturals, FiniteSets, Sequences

CONSTANTS
    Hosts,          \* names of hosts
    Keys,           \* actors
    Owner(_, _),    \* Owner(set of names, key): the host that runs the key
    Isolation,      \* TRUE: a host stops when it has heard nothing for max_isolation_ms
    SnapshotsAnyTime \* TRUE: a host may ask for the whole table though deltas would do, as in the code

VARIABLES
  \* @owner: server
  history,          \* history[v]: the committed table of version v (replicated)
  gone,             \* gone[h]: the highest incarnation of h that was removed (replicated)
  epoch,            \* leader epoch (replicated)
  base,             \* the leader can compute deltas from this version on
  known,            \* known[h]: the version that the leader believes h to have
  \* @owner: host
  up,               \* whether the process is running
  incarnation,      \* its incarnation number
  installed,        \* version of its table, 0 = none
  table,            \* the table itself
  stopped,          \* whether it stopped because of isolation
  \* @owner: network
  msgs,             \* messages in flight, a set: no order
  cut               \* hosts to and from which nothing is delivered

replicated == <<history, gone, epoch>>
soft       == <<base, known>>
hostVars   == <<up, incarnation, installed, table, stopped>>
vars       == <<replicated, soft, hostVars, msgs, cut>>

(* A table says which incarnation of each name belongs to it, 0 = none.    *)
Empty     == [h \in Hosts |-> 0]
Names(t)  == {h \in Hosts : t[h] # 0}
version   == Len(history)
At(v)     == IF v = 0 THEN Empty ELSE history[v]
members   == At(version)

(* A delta lists the entries that differ, <<name, incarnation>>.           *)
Changes(a, b) == {<<h, b[h]>> : h \in {g \in Hosts : a[g] # b[g]}}
Apply(t, d)   == [h \in Hosts |-> IF \E c \in d : c[1] = h
                                  THEN (CHOOSE c \in d : c[1] = h)[2]
                                  ELSE t[h]]
Digest(t)     == t

Report(h) == [type |-> "report", h |-> h, inc |-> incarnation[h],
              v |-> installed[h], digest |-> Digest(table[h])]
Delta(h, from, to) ==
    [type |-> "delta", h |-> h, inc |-> members[h], from |-> from, to |-> to,
     changes |-> Changes(At(from), At(to)), digest |-> Digest(At(to))]
Snapshot(h) == [type |-> "snapshot", h |-> h, inc |-> members[h], to |-> version, table |-> members]
Gone(h, i)  == [type |-> "gone", h |-> h, inc |-> i]
Same(h)     == [type |-> "same", h |-> h, inc |-> members[h]]

\* What the network would deliver, to or from host h.
Deliverable(h, type) == {m \in msgs : m.h = h /\ m.type = type /\ h \notin cut}

Init ==
    /\ history = <<>> /\ gone = [h \in Hosts |-> 0] /\ epoch = 1
    /\ base = 0 /\ known = [h \in Hosts |-> 0]
    /\ up = [h \in Hosts |-> FALSE] /\ incarnation = [h \in Hosts |-> 0]
    /\ installed = [h \in Hosts |-> 0] /\ table = [h \in Hosts |-> Empty]
    /\ stopped = [h \in Hosts |-> FALSE]
    /\ msgs = {} /\ cut = {}

-----------------------------------------------------------------------------
(* The leader.                                                             *)

\* Reject a report from a removed incarnation, forcing the host to start a new one.
\* @code: impl/callboard/core/hosts/leader.py::LeaderProtocol._send_gone
\* @check: tla/check MCEventualDissemination_Return
\* @check: make properties ONLY=cluster (tests/properties/cluster/machine.py)
\* @actor: server
RejectGone(h) ==
    \E m \in Deliverable(h, "report") :
    /\ m.inc <= gone[h]
    /\ msgs' = (msgs \ {m}) \cup {Gone(h, m.inc)}
    /\ UNCHANGED <<replicated, soft, hostVars, cut>>

\* A new incarnation joins, replacing any older one with the same name.
\* @code: impl/callboard/core/state/slot_membership.py::commit_batch
\* @check: tla/check MCEventualDissemination_Leaders
\* @check: make properties ONLY=tables (tests/properties/reference/table_machine.py)
\* @actor: server
Join(h) ==
    \E m \in Deliverable(h, "report") :
    /\ m.inc > gone[h] /\ m.inc > members[h]
    /\ history' = Append(history, [members EXCEPT ![h] = m.inc])
    /\ gone' = [gone EXCEPT ![h] = m.inc - 1]
    /\ known' = [known EXCEPT ![h] = 0]
    /\ msgs' = msgs \ {m}
    /\ UNCHANGED <<epoch, base, hostVars, cut>>

\* Record a member's version. After a digest mismatch, treat it as having no table.
\* @code: impl/callboard/core/hosts/leader.py::LeaderProtocol._attach
\* @code: impl/callboard/core/hosts/leader.py::LeaderProtocol._on_table_requested
\* @check: tla/check MCEventualDissemination_Leaders
\* @check: make properties ONLY=cluster (tests/properties/cluster/machine.py)
\* @actor: server
RecvReport(h) ==
    \E m \in Deliverable(h, "report") :
    /\ m.inc = members[h] /\ m.inc > gone[h]
    /\ LET good == m.v >= base /\ m.digest = Digest(At(m.v)) IN
       /\ known' = [known EXCEPT ![h] = IF good THEN m.v ELSE 0]
       /\ msgs' = (msgs \ {m}) \cup (IF Isolation /\ good /\ m.v = version THEN {Same(h)} ELSE {})
    /\ UNCHANGED <<replicated, base, hostVars, cut>>

\* Reply to a member's renewal, regardless of which table it reports.
\* @code: impl/callboard/core/hosts/leader.py::LeaderProtocol._on_quorum_confirmed
\* @check: tla/check MCEventualDissemination_Return
\* @check: make properties ONLY=cluster (tests/properties/cluster/machine.py)
\* @actor: server
ReplyToRenewal(h) ==
    /\ Isolation
    /\ \E m \in Deliverable(h, "report") : m.inc = members[h] /\ m.inc > gone[h]
    /\ msgs' = msgs \cup {Same(h)}
    /\ UNCHANGED <<replicated, soft, hostVars, cut>>

\* Send a delta to a host whose version is still in the history. The leader assumes delivery until a
\* report says otherwise.
\* @code: impl/callboard/core/hosts/tables.py::TableFeed.find_deltas
\* @check: tla/check MCEventualDissemination_Leaders
\* @check: make properties ONLY=tables (tests/properties/reference/table_machine.py)
\* @actor: server
SendDelta(h) ==
    /\ members[h] # 0
    /\ known[h] # 0 /\ known[h] >= base
    /\ \E to \in (known[h] + 1)..version :
       /\ msgs' = msgs \cup {Delta(h, known[h], to)}
       /\ known' = [known EXCEPT ![h] = to]
    /\ UNCHANGED <<replicated, base, hostVars, cut>>

\* Send the whole table to a host that is new, corrupt, too far behind, or requested it.
\* @code: impl/callboard/core/hosts/tables.py::TableFeed.find_deltas
\* @check: tla/check MCEventualDissemination_Leaders
\* @check: make properties ONLY=tables (tests/properties/reference/table_machine.py)
\* @actor: server
SendSnapshot(h) ==
    /\ members[h] # 0
    /\ known[h] < version
    /\ known[h] = 0 \/ known[h] < base \/ SnapshotsAnyTime
    /\ msgs' = msgs \cup {Snapshot(h)}
    /\ known' = [known EXCEPT ![h] = version]
    /\ UNCHANGED <<replicated, base, hostVars, cut>>

\* Remove a silent host, which may still be alive.
\* @code: impl/callboard/core/state/slot_membership.py::commit_batch
\* @check: tla/check MCEventualDissemination_Leaders
\* @check: make properties ONLY=tables (tests/properties/reference/table_machine.py)
\* @actor: server
Remove(h) ==
    /\ members[h] # 0
    /\ history' = Append(history, [members EXCEPT ![h] = 0])
    /\ gone' = [gone EXCEPT ![h] = members[h]]
    /\ UNCHANGED <<epoch, soft, hostVars, msgs, cut>>

\* The leader forgets the history before a version: hosts behind it will need a snapshot.
\* @code: impl/callboard/core/hosts/tables.py::TableFeed.follow
\* @check: tla/check MCEventualDissemination_Leaders
\* @check: make properties ONLY=tables (tests/properties/reference/table_machine.py)
\* @actor: server
Compact ==
    /\ base < version
    /\ base' = version
    /\ UNCHANGED <<replicated, known, hostVars, msgs, cut>>

\* A new leader assumes that all hosts are up to date until they report otherwise.
\* @code: impl/callboard/core/hosts/leader.py::LeaderProtocol.__attrs_post_init__
\* @check: tla/check MCEventualDissemination_Leaders
\* @check: make properties ONLY=cluster (tests/properties/cluster/machine.py)
\* @actor: server
NewLeader ==
    /\ epoch' = epoch + 1
    /\ known' = [h \in Hosts |-> version]
    /\ UNCHANGED <<history, gone, base, hostVars, msgs, cut>>

-----------------------------------------------------------------------------
(* The hosts.                                                              *)

\* A process starts as a new incarnation with no state.
\* @code: impl/callboard/core/hosts/host.py::HostProtocol._on_welcome
\* @check: tla/check MCEventualDissemination_Leaders
\* @check: make properties ONLY=cluster (tests/properties/cluster/machine.py)
\* @actor: host h
Start(h) ==
    /\ ~up[h]
    /\ up' = [up EXCEPT ![h] = TRUE]
    /\ incarnation' = [incarnation EXCEPT ![h] = @ + 1]
    /\ UNCHANGED <<replicated, soft, installed, table, stopped, msgs, cut>>

\* A host periodically reports its incarnation, version and digest.
\* @code: impl/callboard/core/hosts/host.py::HostProtocol.build_hello
\* @code: impl/callboard/core/hosts/host.py::HostProtocol._renew
\* @check: tla/check MCEventualDissemination_Leaders
\* @check: make properties ONLY=cluster (tests/properties/cluster/machine.py)
\* @actor: host h
SendReport(h) ==
    /\ up[h]
    /\ Report(h) \notin msgs
    /\ msgs' = msgs \cup {Report(h)}
    /\ UNCHANGED <<replicated, soft, hostVars, cut>>

\* Apply a delta if it starts at the installed version and the result matches its digest.
\* @code: impl/callboard/core/hosts/host.py::HostProtocol._on_table
\* @check: tla/check MCEventualDissemination_Leaders
\* @check: make properties ONLY=cluster (tests/properties/cluster/machine.py)
\* @actor: host h
RecvDelta(h) ==
    /\ up[h]
    /\ \E m \in Deliverable(h, "delta") :
       /\ msgs' = msgs \ {m}
       /\ IF /\ m.inc = incarnation[h]
             /\ m.from = installed[h]
             /\ Digest(Apply(table[h], m.changes)) = m.digest
          THEN /\ installed' = [installed EXCEPT ![h] = m.to]
               /\ table' = [table EXCEPT ![h] = Apply(table[h], m.changes)]
               /\ stopped' = [stopped EXCEPT ![h] = FALSE]
          ELSE UNCHANGED <<installed, table, stopped>>
    /\ UNCHANGED <<replicated, soft, up, incarnation, cut>>

\* A snapshot replaces the table unless it is older.
\* @code: impl/callboard/core/hosts/host.py::HostProtocol._on_table
\* @check: tla/check MCEventualDissemination_Leaders
\* @check: make properties ONLY=cluster (tests/properties/cluster/machine.py)
\* @actor: host h
RecvSnapshot(h) ==
    /\ up[h]
    /\ \E m \in Deliverable(h, "snapshot") :
       /\ msgs' = msgs \ {m}
       /\ IF m.inc = incarnation[h] /\ m.to >= installed[h]
          THEN /\ installed' = [installed EXCEPT ![h] = m.to]
               /\ table' = [table EXCEPT ![h] = m.table]
               /\ stopped' = [stopped EXCEPT ![h] = FALSE]
          ELSE UNCHANGED <<installed, table, stopped>>
    /\ UNCHANGED <<replicated, soft, up, incarnation, cut>>

\* The host learns that it was removed, drops its state and starts a new incarnation.
\* @code: impl/callboard/core/hosts/host.py::HostProtocol._leave
\* @check: tla/check MCEventualDissemination_Return
\* @check: make properties ONLY=cluster (tests/properties/cluster/machine.py)
\* @actor: host h
RecvGone(h) ==
    /\ up[h]
    /\ \E m \in Deliverable(h, "gone") :
       /\ msgs' = msgs \ {m}
       /\ IF m.inc = incarnation[h]
          THEN /\ incarnation' = [incarnation EXCEPT ![h] = @ + 1]
               /\ installed' = [installed EXCEPT ![h] = 0]
               /\ table' = [table EXCEPT ![h] = Empty]
               /\ stopped' = [stopped EXCEPT ![h] = FALSE]
          ELSE UNCHANGED <<incarnation, installed, table, stopped>>
    /\ UNCHANGED <<replicated, soft, up, cut>>

\* A reply from the leader ends the host's isolation.
\* @code: impl/callboard/core/hosts/host.py::HostProtocol._on_reply
\* @check: tla/check MCEventualDissemination_Return
\* @check: make properties ONLY=cluster (tests/properties/cluster/machine.py)
\* @actor: host h
RecvSame(h) ==
    /\ up[h]
    /\ \E m \in Deliverable(h, "same") :
       /\ msgs' = msgs \ {m}
       /\ stopped' = [stopped EXCEPT ![h] = @ /\ m.inc # incarnation[h]]
    /\ UNCHANGED <<replicated, soft, up, incarnation, installed, table, cut>>

\* A host that reaches the isolation limit stops all its actors.
\* @code: impl/callboard/core/hosts/host.py::HostProtocol._expire
\* @check: tla/check MCEventualDissemination_Return
\* @check: make properties ONLY=cluster (tests/properties/cluster/machine.py)
\* @actor: host h
Isolate(h) ==
    /\ Isolation
    /\ up[h] /\ ~stopped[h]
    /\ stopped' = [stopped EXCEPT ![h] = TRUE]
    /\ UNCHANGED <<replicated, soft, up, incarnation, installed, table, msgs, cut>>

-----------------------------------------------------------------------------
(* The environment.                                                        *)

\* A process crashes, losing its state and its incoming messages.
\* @actor: environment
Crash(h) ==
    /\ up[h]
    /\ up' = [up EXCEPT ![h] = FALSE]
    /\ installed' = [installed EXCEPT ![h] = 0] /\ table' = [table EXCEPT ![h] = Empty]
    /\ stopped' = [stopped EXCEPT ![h] = FALSE]
    /\ msgs' = {m \in msgs : m.h # h \/ m.type = "report"}
    /\ UNCHANGED <<replicated, soft, incarnation, cut>>

\* A message to or from a host gets lost.
\* @actor: environment
Lose(h) ==
    \E m \in msgs :
    /\ m.h = h
    /\ msgs' = msgs \ {m}
    /\ UNCHANGED <<replicated, soft, hostVars, cut>>

\* A host's table is silently corrupted by a bug or bad memory.
\* @check: tla/check LIVEEventualDissemination_OneHost
\* @actor: environment
Rot(h) ==
    /\ up[h] /\ installed[h] # 0
    /\ \E g \in Hosts :
       /\ table[h][g] # 0
       /\ table' = [table EXCEPT ![h][g] = 0]
    /\ UNCHANGED <<replicated, soft, up, incarnation, installed, stopped, msgs, cut>>

\* The network stops delivering anything to or from a host ...
\* @check: tla/check LIVEEventualDissemination_OneHost
\* @actor: environment
Cut(h) ==
    /\ h \notin cut
    /\ cut' = cut \cup {h}
    /\ UNCHANGED <<replicated, soft, hostVars, msgs>>

\* ... and resumes. What was in flight may still come.
\* @check: tla/check LIVEEventualDissemination_OneHost
\* @actor: environment
Heal(h) ==
    /\ h \in cut
    /\ cut' = cut \ {h}
    /\ UNCHANGED <<replicated, soft, hostVars, msgs>>

-----------------------------------------------------------------------------
ServerStep(h) ==
    RejectGone(h) \/ Join(h) \/ RecvReport(h) \/ ReplyToRenewal(h) \/ SendDelta(h) \/ SendSnapshot(h) \/ Remove(h)
HostStep(h)   == Start(h) \/ SendReport(h) \/ RecvDelta(h) \/ RecvSnapshot(h)
                 \/ RecvGone(h) \/ RecvSame(h) \/ Isolate(h)
Fault(h)      == Crash(h) \/ Lose(h) \/ Rot(h) \/ Cut(h) \/ Heal(h)

Next ==
    \/ \E h \in Hosts : ServerStep(h) \/ HostStep(h) \/ Fault(h)
    \/ Compact \/ NewLeader

Spec == Init /\ [][Next]_vars

-----------------------------------------------------------------------------
(* Properties. Those marked (local) are specific to this module; see       *)
(* spec/README.md for the others.                                          *)

Versions == 0..version
MessageOK(m) ==
    /\ m.h \in Hosts /\ m.inc \in Nat
    /\ \/ m.type = "report" /\ m.v \in Nat
       \/ m.type = "delta" /\ m.from \in Versions /\ m.to \in Versions /\ m.from < m.to
       \/ m.type = "snapshot" /\ m.to \in Versions
       \/ m.type \in {"gone", "same"}

TypeOK ==
    /\ epoch \in Nat /\ base \in Versions /\ cut \subseteq Hosts
    /\ \A h \in Hosts :
       /\ gone[h] \in Nat /\ known[h] \in Versions
       /\ up[h] \in BOOLEAN /\ stopped[h] \in BOOLEAN
       /\ incarnation[h] \in Nat /\ installed[h] \in Versions
       /\ \A g \in Hosts : table[h][g] \in Nat
    /\ \A m \in msgs : MessageOK(m)

TableMonotonic ==
    [][\A h \in Hosts : (up[h] /\ up'[h] /\ incarnation'[h] = incarnation[h])
                           => installed'[h] >= installed[h]]_vars

\* A host installs only committed tables. Rot consumes no message, so it is not an install.
TableAgreement ==
    [][\A h \in Hosts : (installed'[h] # 0 /\ (installed'[h] # installed[h] \/ (table'[h] # table[h] /\ msgs' # msgs)))
                           => table'[h] = history'[installed'[h]]]_vars

\* The version rises by one exactly when the table changes, and what was committed stays.
GenerationExact ==
    [][/\ Len(history') \in {version, version + 1}
       /\ \A v \in 1..version : history'[v] = history[v]
       /\ (Len(history') > version) = (members' # members)]_vars

\* (local) A removed incarnation never comes back: those that enter the table are higher than all before.
GoneForGood ==
    [][\A h \in Hosts : (members'[h] # members[h] /\ members'[h] # 0)
                           => \A v \in 1..version : history[v][h] < members'[h]]_vars

\* (local) An incarnation that has been in the table counts as gone exactly when it is no longer
\* there.
GoneExact ==
    \A h \in Hosts, v \in 1..version :
       history[v][h] # 0 => (history[v][h] <= gone[h]) = (history[v][h] # members[h])

\* (local) A delta transforms its base table into the table of its end version.
DeltaExact ==
    \A m \in msgs : m.type = "delta" => Apply(At(m.from), m.changes) = At(m.to)

\* (local) The leader computes deltas only from the history that it keeps.
OnlyKeptHistory ==
    [][\A m \in msgs' \ msgs : m.type = "delta" => m.from >= base]_vars

\* Every actor that a host would admit a call for.
Runs(h, k) ==
    /\ up[h] /\ ~stopped[h]
    /\ Names(table[h]) # {} /\ Owner(Names(table[h]), k) = h
    /\ table[h][h] = incarnation[h]

\* Does NOT hold under this policy: hosts switch one after the other, and one that is cut off not at all.
SingleActivation ==
    \A g, h \in Hosts : \A k \in Keys : (Runs(g, k) /\ Runs(h, k)) => g = h

(* Liveness. Fairness applies to processes, and to the network for         *)
(* reachable hosts: hosts keep reporting, the leader replies, and some     *)
(* messages of each kind arrive. Starts, crashes, partitions, losses and   *)
(* compaction have no fairness.                                            *)
Fairness ==
    \A h \in Hosts :
    /\ WF_vars(SendReport(h))
    /\ WF_vars(RejectGone(h)) /\ WF_vars(Join(h)) /\ WF_vars(RecvReport(h))
    /\ WF_vars(SendDelta(h)) /\ WF_vars(SendSnapshot(h)) /\ WF_vars(Remove(h))
    /\ WF_vars(RecvDelta(h)) /\ WF_vars(RecvSnapshot(h)) /\ WF_vars(RecvGone(h)) /\ WF_vars(RecvSame(h))
    /\ WF_vars(Isolate(h))

InStep(h) == /\ members[h] = incarnation[h]
             /\ installed[h] = version /\ table[h] = members
             /\ ~stopped[h]
Convergence == <>[](\A h \in Hosts : (up[h] /\ h \notin cut) => InStep(h))

ExactlyOne == \A k \in Keys : Cardinality({h \in Hosts : Runs(h, k)}) = 1
AtMostOne  == \A k \in Keys : Cardinality({h \in Hosts : Runs(h, k)}) <= 1
\* The liveness side of DuplicateWindow: after the heal, one activation of each actor remains.
ExactlyOneAfterHeal ==
    (<>[](cut = {})) => <>[]((\E h \in Hosts : up[h]) => ExactlyOne)
\* ... and with an isolation limit, duplicates end even if the partition never does.
DuplicatesEndWithoutHeal == <>[]AtMostOne
=============================================================================

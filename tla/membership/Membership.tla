----------------------------- MODULE Membership -----------------------------
(***************************************************************************)
(* The client-visible guarantees of the membership, without replicas, logs *)
(* or leaders. RaftMembership refines this module.                         *)
(*                                                                         *)
(* A command is a batch of joins and leaves. It takes effect atomically    *)
(* between request and response, and at most once despite retries. A read  *)
(* returns a table that was current at some instant between request and    *)
(* response.                                                               *)
(*                                                                         *)
(* A command is identified by its session and sequence number. It          *)
(* supersedes the session's earlier commands, so an abandoned command      *)
(* cannot take effect later. Commands from an expired session have no      *)
(* effect.                                                                 *)
(*                                                                         *)
(* Not modelled: namespaces (each has a table of its own), actor types and *)
(* slots (derived from the members in apply), weights and labels (more     *)
(* fields of a member), and all that hosts do with a table.                *)
(*                                                                         *)
(* The code orders only non-overlapping commands. A leader's commands may  *)
(* overlap and then take effect in any order: each supersedes only those   *)
(* older than the oldest one in flight when it was issued.                 *)
(***************************************************************************)

\* Above an action, @code names its Python function, and @check what tests it.
\* To check the code against this module, after `make setup`:
\*     .venv/bin/python -m harness.traces --spec Membership
\*     .venv/bin/python -m pytest tests/properties/reference/test_machines.py::TestMembership
EXTENDS Naturals, FiniteSets

CONSTANTS
  Hosts,          \* names of hosts
  Sessions,       \* client sessions
  Commands,       \* commands that clients may call
  Reads,          \* reads that clients may call
  SessionOf(_),   \* the session of a command
  SeqOf(_),       \* its number in the session, from 1
  BatchOf(_),     \* what it does: [join |-> hosts, leave |-> other hosts]
  Generations     \* generations that restores may use; 1 is the first

VARIABLES
  called,     \* commands called so far
  acked,      \* commands acknowledged as successful
  table,      \* the newest table
  past,       \* all tables that there have been, the newest one included
  open,       \* reads invoked but not completed
  may,        \* for each open read: the tables that it may return
  after,      \* for each read: commands acknowledged or observed before it started
  got         \* for each read: its result, a table or NoReply

vars == <<called, acked, table, past, open, may, after, got>>

NoReply == [gen |-> 0]

FirstTable ==
  [gen     |-> 1,                        \* raised by restores only
   version |-> 0,                        \* raised by changes of the members only
   members |-> [h \in Hosts |-> 0],      \* number of the incarnation, 0 if not a member
   issued  |-> 0,                        \* highest incarnation number ever given out
   applied |-> {},                       \* commands that took effect
   expired |-> {}]                       \* sessions that have ended

VersionOf(t) == <<t.gen, t.version>>

(***************************************************************************)
(* Apply a batch. A join always starts a new incarnation and replaces any  *)
(* older one with the same name. Removing a non-member is a no-op.         *)
(***************************************************************************)
MembersAfter(t, batch) ==
  [h \in Hosts |-> IF h \in batch.join THEN t.issued + 1
                   ELSE IF h \in batch.leave THEN 0
                   ELSE t.members[h]]

TableAfter(t, c) ==
  LET members == MembersAfter(t, BatchOf(c)) IN
  [t EXCEPT !.members = members,
            !.version = IF members = t.members THEN @ ELSE @ + 1,
            !.issued  = IF BatchOf(c).join = {} THEN @ ELSE @ + 1,
            !.applied = @ \cup {c}]

Overtaken(t, c) ==
  \E d \in t.applied : SessionOf(d) = SessionOf(c) /\ SeqOf(d) > SeqOf(c)

MayTakeEffect(t, c) ==
  /\ c \notin t.applied
  /\ SessionOf(c) \notin t.expired
  /\ ~Overtaken(t, c)

Init ==
  /\ called = {}
  /\ acked = {}
  /\ table = FirstTable
  /\ past = {FirstTable}
  /\ open = {}
  /\ may = [r \in Reads |-> {}]
  /\ after = [r \in Reads |-> {}]
  /\ got = [r \in Reads |-> NoReply]

\* @code: impl/callboard/server/proposer.py::Proposer.propose_at
\* @check: tla/check MCMembership
\* @check: make properties ONLY=cluster (tests/properties/cluster/machine.py)
Call(c) ==
  /\ c \notin called
  /\ \A d \in Commands : (SessionOf(d) = SessionOf(c) /\ SeqOf(d) < SeqOf(c)) => d \in called
  /\ called' = called \cup {c}
  /\ UNCHANGED <<acked, table, past, open, may, after, got>>

(***************************************************************************)
(* The table becomes t. Every open read may be answered with it from now   *)
(* on.                                                                     *)
(***************************************************************************)
BecomesTable(t) ==
  /\ table' = t
  /\ past' = past \cup {t}
  /\ may' = [r \in Reads |-> IF r \in open THEN may[r] \cup {t} ELSE may[r]]

\* @code: impl/callboard/core/state/membership.py::apply
\* @check: tla/check MCMembership
\* @check: make properties ONLY=membership (tests/properties/reference/membership_machine.py)
Apply(c) ==
  /\ c \in called
  /\ MayTakeEffect(table, c)
  /\ BecomesTable(TableAfter(table, c))
  /\ UNCHANGED <<called, acked, open, after, got>>

\* @code: impl/callboard/server/proposer.py::Proposer.propose_at
\* @check: tla/check MCMembership
\* @check: make properties ONLY=cluster (tests/properties/cluster/machine.py)
Reply(c) ==
  /\ c \in table.applied
  /\ acked' = acked \cup {c}
  /\ UNCHANGED <<called, table, past, open, may, after, got>>

\* @code: impl/callboard/core/state/membership.py::_open_session
\* @check: tla/check MCMembership
\* @check: make properties ONLY=membership (tests/properties/reference/membership_machine.py)
Expire(s) ==
  /\ s \notin table.expired
  /\ BecomesTable([table EXCEPT !.expired = @ \cup {s}])
  /\ UNCHANGED <<called, acked, open, after, got>>

\* @code: impl/callboard/server/admin/service.py::AdminService.list_members
\* @check: tla/check MCMembership
\* @check: make properties ONLY=cluster (tests/properties/cluster/machine.py)
ReadCall(r) ==
  /\ r \notin open
  /\ got[r] = NoReply
  /\ open' = open \cup {r}
  /\ may' = [may EXCEPT ![r] = {table}]
  /\ after' = [after EXCEPT ![r] = acked \cup UNION {got[q].applied : q \in {x \in Reads : got[x] # NoReply}}]
  /\ UNCHANGED <<called, acked, table, past, got>>

\* @code: impl/callboard/server/admin/service.py::AdminService.list_members
\* @check: tla/check MCMembership
\* @check: make properties ONLY=cluster (tests/properties/cluster/machine.py)
ReadReply(r) ==
  /\ r \in open
  /\ \E t \in may[r] : got' = [got EXCEPT ![r] = t]
  /\ open' = open \ {r}
  /\ may' = [may EXCEPT ![r] = {}]
  /\ UNCHANGED <<called, acked, table, past, after>>

(***************************************************************************)
(* An operator restores an earlier table under an unused generation.       *)
(* Changes made after the backup are lost, and open reads must be retried. *)
(***************************************************************************)
\* @code: impl/callboard/core/state/membership.py::_begin_restore
\* @check: tla/check MCMembership
\* @check: make properties ONLY=membership (tests/properties/reference/membership_machine.py)
Restore(g) ==
  /\ \A t \in past : g > t.gen
  /\ \E t \in past :
       LET restored == [t EXCEPT !.gen = g] IN
       /\ table' = restored
       /\ past' = past \cup {restored}
  /\ acked' = {}
  /\ open' = {}
  /\ may' = [r \in Reads |-> {}]
  /\ after' = [r \in Reads |-> {}]
  /\ got' = [r \in Reads |-> NoReply]
  /\ UNCHANGED called

Next ==
  \/ \E c \in Commands : Call(c) \/ Apply(c) \/ Reply(c)
  \/ \E s \in Sessions : Expire(s)
  \/ \E r \in Reads : ReadCall(r) \/ ReadReply(r)
  \/ \E g \in Generations : Restore(g)

Spec == Init /\ [][Next]_vars

-----------------------------------------------------------------------------

TypeOK ==
  /\ called \subseteq Commands
  /\ acked \subseteq called
  /\ table \in past
  /\ open \subseteq Reads

(* Only commands that were called and took effect are acknowledged. A read   *)
(* sees every change acknowledged or observed before it started.             *)
LinearizableMembership ==
  /\ acked \subseteq table.applied
  /\ table.applied \subseteq called
  /\ \A r \in Reads : (got[r] # NoReply) => (got[r] \in past /\ after[r] \subseteq got[r].applied)

(* Only a restore can undo a command. *)
DurableMembership ==
  [][(table'.gen = table.gen) => (table.applied \subseteq table'.applied)]_vars

(* The version rises by one exactly when the members change. *)
VersionStep ==
  [][(table'.gen = table.gen) =>
        \/ (table'.members = table.members /\ table'.version = table.version)
        \/ (table'.members # table.members /\ table'.version = table.version + 1)]_vars

(* No version ever identifies two tables, even across restores. *)
GenerationExact ==
  \A t, u \in past : (VersionOf(t) = VersionOf(u)) => (t.members = u.members)

(* The commands of a session take effect in their order, and none after the end of the session. *)
SessionOrder ==
  [][(table'.gen = table.gen) =>
        \A c \in table'.applied \ table.applied :
          /\ SessionOf(c) \notin table.expired
          /\ \A d \in table.applied : (SessionOf(d) = SessionOf(c)) => (SeqOf(d) < SeqOf(c))]_vars

(* Each effect issues incarnation numbers once, so a duplicate effect would show up in the counter. *)
ApplyOnce ==
  table.issued = Cardinality({c \in table.applied : BatchOf(c).join # {}})
=============================================================================

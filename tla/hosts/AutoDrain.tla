------------------------------ MODULE AutoDrain ------------------------------
(* The leader drains a host that renews its lease but cannot serve.  A drain *)
(* only changes the assignment: ExclusiveHandoff already allows any change   *)
(* of owners, and a leader that ignores renewals.  This module specifies     *)
(* who may be drained.                                                       *)
(*                                                                           *)
(* Evidence is volatile, and a proposal may be stale when it commits.  So    *)
(* the log enforces the limits again with every change of members or marks.  *)
(*                                                                           *)
(* In the code: core/hosts/auto_drain.py, core/state/drains.py.              *)
EXTENDS Naturals, FiniteSets, TLC

CONSTANTS
  Hosts,        \* numbers from 1; all have one actor type in common
  Special       \* the hosts of a second actor type

ASSUME Assert(Special \subseteq Hosts,
              "Special: add the host to Hosts too.")

VARIABLES
  \* @owner: leader
  members,      \* replicated, like the next two
  marked,       \* cordoned or drained by an operator
  drained,      \* automatically; by name, so a drain outlives an incarnation
  evidence,     \* host: "none", "one witness", or "confirmed" by the host or a second witness
  proposed      \* drains in flight

vars == <<members, marked, drained, evidence, proposed>>

Levels == {"none", "one witness", "confirmed"}
NoEvidence == [h \in Hosts |-> "none"]
Failing == {h \in members : evidence[h] = "confirmed"}
Limit(m) == IF Cardinality(m) = 2 THEN 1 ELSE Cardinality(m) \div 3
FewEnough(d, m) == Cardinality(d \cap m) <= Limit(m)
Replaceable(d, m, k) == \A type \in {Hosts, Special} : type \cap d \cap m # {} => (type \cap m) \ (d \cup k) # {}
Allowed(d, m, k) == FewEnough(d, m) /\ Replaceable(d, m, k)

\* The maximal subsets of the drains d that are within the limits.
Trim(d, m, k) == {s \in SUBSET d : Allowed(s, m, k) /\ \A h \in d \ s : ~Allowed(s \cup {h}, m, k)}

Init == members = Hosts /\ marked = {} /\ drained = {} /\ evidence = NoEvidence /\ proposed = {}

\* @actor: leader
Observe(h, level) ==
    /\ evidence' = [evidence EXCEPT ![h] = level]
    /\ UNCHANGED <<members, marked, drained, proposed>>

\* @actor: leader
Propose(h) ==
    /\ proposed = {}
    /\ h \in Failing
    /\ 2 * Cardinality(Failing) <= Cardinality(members)
    /\ proposed' = {h}
    /\ UNCHANGED <<members, marked, drained, evidence>>

\* @actor: leader
Commit ==
    /\ proposed # {} /\ proposed' = {}
    /\ drained' \in {s \in Trim(drained \cup proposed, members, marked) : drained \subseteq s}
    /\ UNCHANGED <<members, marked, evidence>>

\* @actor: leader
Readmit(h) ==
    /\ h \in (drained \cap members) \ Failing
    /\ drained' = drained \ {h}
    /\ UNCHANGED <<members, marked, evidence, proposed>>

\* A host joins or leaves, or an operator changes its mark.
\* @actor: leader
Change(h) ==
    /\ members' \in {members \cup {h}, members \ {h}}
    /\ marked' \in {marked \cup {h}, marked \ {h}}
    /\ drained' \in Trim(drained, members', marked')
    /\ UNCHANGED <<evidence, proposed>>

\* @actor: leader
NewLeader == evidence' = NoEvidence /\ proposed' = {} /\ UNCHANGED <<members, marked, drained>>

Next ==
    \/ \E h \in Hosts : Propose(h) \/ Readmit(h) \/ Change(h) \/ \E level \in Levels : Observe(h, level)
    \/ Commit
    \/ NewLeader

Spec == Init /\ [][Next]_vars

-----------------------------------------------------------------------------
\* At most a third of the members (one of two) are drained, and never the last host of a type that may receive slots.
DrainsWithinLimits == FewEnough(drained, members) /\ Replaceable(drained, members, marked)

\* Neither a single witness nor a fault shared by all members causes a drain.
DrainsNeedEvidence == [][\A h \in proposed' \ proposed : evidence[h] = "confirmed" /\ Failing # members]_vars

TypeOK == members \cup marked \cup drained \cup proposed \subseteq Hosts /\ evidence \in [Hosts -> Levels]
=============================================================================

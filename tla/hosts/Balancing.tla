------------------------------ MODULE Balancing ------------------------------
(* The leader evens out load by swapping the owners of two slots.  A swap is *)
(* an ordinary change of owners (ExclusiveHandoff!Rebalance), so it needs no *)
(* handoff protocol of its own.  This module specifies which swaps commit.   *)
(*                                                                           *)
(* Reports and proposals may be outdated.  Each names a table version; here  *)
(* a flag says whether that version is still the newest.  Marks can change   *)
(* without a new version.  Load is steady, and all weights are equal.        *)
(* The code proposes fewer swaps: it waits until an imbalance has lasted,    *)
(* and bounds the number of tables.                                          *)
(*                                                                           *)
(* In the code: core/hosts/balancer.py, swap_slots in core/state.            *)
EXTENDS Naturals, FiniteSets

CONSTANTS
  Hosts,
  Slots         \* numbers; each slot's number is also its load

VARIABLES
  \* @owner: leader
  owner,        \* replicated, like the next two
  pending,      \* whether a handoff is pending
  marked,       \* cordoned or draining
  reported,     \* host: the load in its last report
  current,      \* the hosts whose last report is about the newest table
  proposed      \* swaps in flight

vars == <<owner, pending, marked, reported, current, proposed>>

RECURSIVE Sum(_, _)
Sum(f, S) == IF S = {} THEN 0 ELSE LET x == CHOOSE x \in S : TRUE IN f[x] + Sum(f, S \ {x})
Owned(o, h) == {s \in Slots : o[s] = h}
Load(o, h) == Sum([s \in Slots |-> s], Owned(o, h))
Receivers == Hosts \ marked

Init ==
    /\ owner \in [Slots -> Hosts] /\ pending = FALSE /\ marked = {}
    /\ reported = [h \in Hosts |-> 0] /\ current = {} /\ proposed = {}

\* A new table makes all reports and proposals outdated.
NewTable(o, left) ==
    /\ owner' = o /\ pending' = TRUE /\ current' = {}
    /\ proposed' = {[p EXCEPT !.current = FALSE] : p \in left}
    /\ UNCHANGED <<marked, reported>>

Swapped(s, t) == [owner EXCEPT ![s] = owner[t], ![t] = owner[s]]
MaySwap(s, t) == owner[s] # owner[t] /\ {owner[s], owner[t]} \subseteq Receivers

\* @actor: leader
Report(h) ==
    /\ reported' = [reported EXCEPT ![h] = Load(owner, h)] /\ current' = current \cup {h}
    /\ UNCHANGED <<owner, pending, marked, proposed>>

\* The giver is above its share, and the taker must end below the load at which the giver began.
\* @actor: leader
Propose(hot, cold) ==
    /\ proposed = {} /\ ~pending
    /\ Receivers \subseteq current
    /\ MaySwap(hot, cold) /\ hot > cold
    /\ reported[owner[hot]] * Cardinality(Receivers) > Sum(reported, Receivers)
    /\ reported[owner[cold]] + hot - cold < reported[owner[hot]]
    /\ proposed' = {[hot |-> hot, cold |-> cold, current |-> TRUE]}
    /\ UNCHANGED <<owner, pending, marked, reported, current>>

\* @actor: leader
Commit ==
    \E p \in proposed :
        IF p.current /\ MaySwap(p.hot, p.cold) THEN NewTable(Swapped(p.hot, p.cold), {})
        ELSE proposed' = {} /\ UNCHANGED <<owner, pending, marked, reported, current>>

\* An operator's swap need not improve anything.
\* @actor: leader
Move(s, t) == MaySwap(s, t) /\ NewTable(Swapped(s, t), proposed)

\* @actor: leader
Mark(h) ==
    /\ marked' \in {marked \cup {h}, marked \ {h}}
    /\ UNCHANGED <<owner, pending, reported, current, proposed>>

\* @actor: leader
FinishHandoff == pending /\ pending' = FALSE /\ UNCHANGED <<owner, marked, reported, current, proposed>>

Next ==
    \/ \E h \in Hosts : Report(h) \/ Mark(h)
    \/ \E s, t \in Slots : Propose(s, t) \/ Move(s, t)
    \/ Commit
    \/ FinishHandoff

Spec == Init /\ [][Next]_vars

-----------------------------------------------------------------------------
\* Every host keeps its number of slots, and a marked host keeps the very same ones.
SwapsKeepShares ==
    [][\A h \in Hosts : /\ Cardinality(Owned(owner', h)) = Cardinality(Owned(owner, h))
                        /\ h \in marked => Owned(owner', h) = Owned(owner, h)]_vars

\* The balancer never interrupts a handoff, and each of its swaps lowers a natural number, so it makes finitely many.
Spread(o) == Sum([h \in Hosts |-> Load(o, h) * Load(o, h)], Hosts)
BalancingEnds == [][proposed # {} /\ proposed' = {} /\ owner' # owner => ~pending /\ Spread(owner') < Spread(owner)]_vars

TypeOK == owner \in [Slots -> Hosts] /\ pending \in BOOLEAN /\ marked \cup current \subseteq Hosts
=============================================================================

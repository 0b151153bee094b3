------------------------- MODULE PlacementInduction -------------------------
(* The induction of Placement.smt2, checked by TLC on Placement itself. TLC  *)
(* starts in every state that satisfies the lemmas and has fewer than        *)
(* MaxTables tables, reachable or not, and checks that each step preserves   *)
(* them. This needs neither z3 nor a translation, but the model is small.    *)
(* The lemmas have the same names in Placement.smt2, which explains them.    *)
EXTENDS Placement

Versions == 1..Len(tables)

MovesAreCounted ==
  /\ \A v \in Versions : /\ tables[v].move \in 1..v
                         /\ tables[tables[v].move].move = tables[v].move
                         /\ tables[tables[v].move].owner = tables[v].owner
  /\ \A u, v \in Versions : u <= v => tables[u].move <= tables[v].move

GrantsAreOfMoves == granted \subseteq 1..Newest.move

InstalledAreTables == \A h \in Hosts : installed[h] # 0 => installed[h] \in Versions /\ h \in lease

(* Host h may start to serve under table v, now or after installing it.      *)
MayStart(h, v) == installed[h] <= v /\ tables[v].owner = h /\ tables[v].move \in granted

EarlierArePending ==
  \A h \in lease, v \in Versions : MayStart(h, v) /\ tables[v].move # Newest.move => h \in pending

NewestGrantBegins ==
  \A h \in lease, v \in Versions : MayStart(h, v) => \A m \in granted : m <= tables[v].move

NewestGrantServes ==
  \A h \in Hosts : serves[h] # 0 =>
    /\ h \in lease /\ serves[h] \in Versions /\ tables[serves[h]].owner = h /\ serves[h] \in granted
    /\ h \in pending \/ serves[h] = Newest.move
    /\ \A m \in granted : m <= serves[h]

TablesUpTo(n) == {t \in [members : SUBSET Hosts, owner : Hosts \cup {Nobody}, move : 1..n] :
                    t.owner \in t.members \cup {Nobody}}

(* AnyState chooses only such states, so each step must preserve this too.   *)
TypeOK ==
  /\ \A v \in Versions : tables[v] \in TablesUpTo(v)
  /\ pending \subseteq Hosts /\ lease \subseteq Hosts

(* OneOwner is a lemma here, as a state that breaks it may be unreachable.   *)
Lemmas == /\ TypeOK /\ MovesAreCounted /\ GrantsAreOfMoves /\ InstalledAreTables
          /\ EarlierArePending /\ NewestGrantBegins /\ NewestGrantServes /\ OneOwner

(* Each lemma comes as soon as its variables have values, to prune early.    *)
AnyState ==
  /\ \E n \in 1..(MaxTables - 1) : tables \in [1..n -> TablesUpTo(n)]
  /\ MovesAreCounted
  /\ granted \in SUBSET (1..Newest.move) /\ lease \in SUBSET Hosts
  /\ installed \in [Hosts -> 0..Len(tables)] /\ InstalledAreTables /\ NewestGrantBegins
  /\ pending \in SUBSET Hosts /\ EarlierArePending
  /\ serves \in [Hosts -> 0..Len(tables)] /\ NewestGrantServes

(* The base case: Placement's own initial states must satisfy the lemmas.    *)
Start == Init \/ AnyState

(* TLC checks the lemmas in a state with MaxTables tables, but stops there.  *)
HasRoom == Len(tables) < MaxTables
=============================================================================

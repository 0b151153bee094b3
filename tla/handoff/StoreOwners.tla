----------------------------- MODULE StoreOwners -----------------------------
(* A state store passes from one placement cluster to another, because       *)
(* operators began a new cluster, restored one, or run two by mistake.  The  *)
(* clusters know nothing of each other: only the store has seen both.  It    *)
(* accepts what a host does only under fences of the cluster that took it    *)
(* last.                                                                     *)
(*                                                                           *)
(* The store keeps a floor: a token of its owner, and the generation of the  *)
(* owner's fences.  A host looks at the floor and says in its hello what it  *)
(* found.  The first host that joins with the store has its cluster take it: *)
(* the fences of this cluster then begin in a later generation.  Each host   *)
(* sets the floor before it serves, and only if the floor is still the one   *)
(* that it found.                                                            *)
(*                                                                           *)
(* A store that another cluster owns is taken only after an operator has     *)
(* allowed it, once for each command.  A host polls the floor, and on seeing *)
(* another owner stops serving and joins again (SendHello).                  *)
(*                                                                           *)
(* Left out: leases.  A cluster that takes a store waits for those of the    *)
(* former owner's hosts, but a former owner that lives goes on renewing      *)
(* them (NamespaceLives_BadFormerClusterRenews).                             *)
(*                                                                           *)
(* In the code: core/state/store_owners.py, host/stores/ownership.py.              *)
EXTENDS Naturals

CONSTANTS
  Clusters,     \* numbers
  Hosts,        \* of each cluster
  Takings       \* how often a cluster may take the store

VARIABLES
  \* @owner: server
  generation,   \* cluster: of its fences
  taken,        \* cluster: the floor that its hosts have to set, NoOwnership if it has not taken the store
  former,       \* cluster: the token that was there when it took the store
  takings,      \* cluster: how often it took the store, so that each token is new
  allowed,      \* cluster: whether an operator has allowed its next taking
  \* @owner: host
  fence,        \* generation of the fences under which it serves, 0 if it does not serve
  \* @owner: network
  hello,        \* host to cluster: the floor that the host found
  welcome,      \* cluster to host: the floor to set, and the token that it replaces
  ownership         \* of the store, which answers everybody

vars == <<generation, taken, former, takings, allowed, fence, hello, welcome, ownership>>

Nobody == <<0, 0>>
NoOwnership == [owner |-> Nobody, generation |-> 0]
Members == {<<c, h>> : c \in Clusters, h \in Hosts}  \* with \X, TLC 2.15 cannot print a random behaviour
Higher(a, b) == IF a > b THEN a ELSE b

Init ==
    /\ generation = [c \in Clusters |-> 2 * c]  \* a cluster that was restored from a backup has a higher one
    /\ taken = [c \in Clusters |-> NoOwnership]
    /\ former = [c \in Clusters |-> Nobody]
    /\ takings = [c \in Clusters |-> 0]
    /\ allowed = [c \in Clusters |-> FALSE]
    /\ fence = [m \in Members |-> 0]
    /\ hello = [m \in Members |-> {}]
    /\ welcome = [m \in Members |-> {}]
    /\ ownership = NoOwnership

-----------------------------------------------------------------------------
\* A host starts, or starts again, and looks at the floor.
\* @actor: host m
SendHello(m) ==
    /\ fence' = [fence EXCEPT ![m] = 0]
    /\ hello' = [hello EXCEPT ![m] = {ownership}]
    /\ welcome' = [welcome EXCEPT ![m] = {}]
    /\ UNCHANGED <<generation, taken, former, takings, allowed, ownership>>

Welcomes(m, set, replaces) ==
    /\ hello' = [hello EXCEPT ![m] = {}]
    /\ welcome' = [welcome EXCEPT ![m] = {[set |-> set, replaces |-> replaces]}]

\* The cluster takes the store for its first host.
\* @actor: server
Take(m) ==
    LET c == m[1] IN
    \E found \in hello[m] :
        LET after == IF found.owner = Nobody THEN generation[c] ELSE Higher(found.generation, generation[c]) + 1
            mine == [owner |-> <<c, takings[c] + 1>>, generation |-> after]
        IN
        /\ taken[c] = NoOwnership /\ takings[c] < Takings
        /\ found.owner[1] \in {0, c} \/ allowed[c]
        /\ allowed' = [allowed EXCEPT ![c] = FALSE]
        /\ generation' = [generation EXCEPT ![c] = after]
        /\ taken' = [taken EXCEPT ![c] = mine]
        /\ former' = [former EXCEPT ![c] = found.owner]
        /\ takings' = [takings EXCEPT ![c] = @ + 1]
        /\ Welcomes(m, mine, found.owner)
        /\ UNCHANGED <<fence, ownership>>

\* Later hosts may join unless they have found the floor of somebody else.
\* @actor: server
Join(m) ==
    LET c == m[1] IN
    \E found \in hello[m] :
        /\ taken[c] # NoOwnership
        /\ found.owner \in {taken[c].owner, former[c]}
        /\ Welcomes(m, taken[c], found.owner)
        /\ UNCHANGED <<generation, taken, former, takings, allowed, fence, ownership>>

\* The store compares and sets.  A host whose floor is not there afterwards does not serve, and has to look again.
\* @actor: host m
SetOwnership(m) ==
    \E told \in welcome[m] :
        /\ ownership' = IF ownership.owner = told.replaces THEN told.set ELSE ownership
        /\ fence' = [fence EXCEPT ![m] = IF ownership' = told.set THEN told.set.generation ELSE 0]
        /\ welcome' = [welcome EXCEPT ![m] = {}]
        /\ UNCHANGED <<generation, taken, former, takings, allowed, hello>>

\* An operator lets a cluster take the store: callboard namespace take-store, or restore --take-store.
\* @actor: server
GiveBack(c) ==
    /\ ~allowed[c] /\ takings[c] < Takings
    /\ allowed' = [allowed EXCEPT ![c] = TRUE]
    /\ taken' = [taken EXCEPT ![c] = NoOwnership]
    /\ former' = [former EXCEPT ![c] = Nobody]
    /\ UNCHANGED <<generation, takings, fence, hello, welcome, ownership>>

Next ==
    \/ \E m \in Members : SendHello(m) \/ Take(m) \/ Join(m) \/ SetOwnership(m)
    \/ \E c \in Clusters : GiveBack(c)

Spec == Init /\ [][Next]_vars

-----------------------------------------------------------------------------
\* The store looks at the generation of a fence.  So it accepts only what hosts of its owner do.
StoreHasOneCluster == \A m \in Members : fence[m] # 0 /\ fence[m] = ownership.generation => m[1] = ownership.owner[1]

\* Each new owner of the store has a later generation, also a cluster that takes the store back.
\* The generation of a cluster never falls.
GenerationsRise ==
    [][/\ ownership'.owner # ownership.owner => ownership'.generation > ownership.generation
       /\ \A c \in Clusters : generation'[c] >= generation[c]]_vars

\* No cluster takes the store of another one by itself.
TakeoverIsExplicit ==
    [][\A c \in Clusters : takings'[c] > takings[c] /\ former'[c][1] \notin {0, c} => allowed[c]]_vars

TypeOK ==
    /\ \A c \in Clusters : generation[c] \in Nat /\ takings[c] \in 0..Takings
    /\ \A m \in Members : fence[m] \in Nat
=============================================================================

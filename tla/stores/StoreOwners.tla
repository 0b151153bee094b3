----------------------------- MODULE StoreOwners -----------------------------
(* A state store passes between placement clusters when operators create a   *)
(* new cluster, restore one, or run two by mistake. The clusters do not know *)
(* of each other, so the store arbitrates: it accepts only fencing tokens    *)
(* from the cluster that claimed it last.                                    *)
(*                                                                           *)
(* The store's ownership record holds an owner token and the owner's         *)
(* generation. A host reads the record and includes it in its hello. The     *)
(* first host to join makes its cluster claim the store in a later           *)
(* generation. Before serving, each host writes the record with a            *)
(* compare-and-set.                                                          *)
(*                                                                           *)
(* Each takeover from another cluster requires an operator's command. Hosts  *)
(* poll the record. A host that sees another owner stops serving and rejoins *)
(* (SendHello).                                                              *)
(*                                                                           *)
(* Hosts of an `eventual` namespace have no fencing tokens. Their claim is   *)
(* marked unfenced, and the store accepts a write without a token only while *)
(* it has such a record. All `eventual` namespaces may share that record.    *)
(*                                                                           *)
(* Not modelled: leases. A new owner waits for the previous owner's leases,  *)
(* but a previous owner that is still running keeps renewing them            *)
(* (NamespaceLives_BadFormerClusterRenews).                                  *)
(*                                                                           *)
(* In the code: core/state/store_owners.py, host/stores/ownership.py.              *)
EXTENDS Naturals

CONSTANTS
  Clusters,     \* numbers
  Hosts,        \* of each cluster
  Policies,     \* those with which a namespace may be recreated
  Takings       \* how often a cluster may take the store

VARIABLES
  \* @owner: server
  generation,   \* cluster: generation of its fencing tokens
  taken,        \* cluster: the record that its hosts must write, NoOwnership before a claim
  former,       \* cluster: the token that was there when it took the store
  takings,      \* cluster: how often it took the store, so that each token is new
  allowed,      \* cluster: whether an operator has allowed a takeover
  policy,       \* cluster: the policy of its namespace
  \* @owner: host
  fence,        \* generation of the fencing tokens under which it serves, 0 if it has none
  tokenless,    \* whether it serves without fencing tokens
  \* @owner: network
  hello,        \* host to cluster: the record that the host read
  welcome,      \* cluster to host: the record to write, and the token that it replaces
  ownership         \* the store's record, readable by all hosts

vars == <<generation, taken, former, takings, allowed, policy, fence, tokenless, hello, welcome, ownership>>

Nobody == <<0, 0>>
NoOwnership == [owner |-> Nobody, generation |-> 0, unfenced |-> FALSE]
Members == {<<c, h>> : c \in Clusters, h \in Hosts}  \* with \X, TLC 2.15 cannot print a random behaviour
Higher(a, b) == IF a > b THEN a ELSE b

Init ==
    /\ generation = [c \in Clusters |-> 2 * c]  \* a cluster that was restored from a backup has a higher one
    /\ taken = [c \in Clusters |-> NoOwnership]
    /\ former = [c \in Clusters |-> Nobody]
    /\ takings = [c \in Clusters |-> 0]
    /\ allowed = [c \in Clusters |-> FALSE]
    /\ policy = [c \in Clusters |-> "exclusive"]
    /\ tokenless = [m \in Members |-> FALSE]
    /\ fence = [m \in Members |-> 0]
    /\ hello = [m \in Members |-> {}]
    /\ welcome = [m \in Members |-> {}]
    /\ ownership = NoOwnership

-----------------------------------------------------------------------------
\* A host starts or restarts, and reads the ownership record.
\* @actor: host m
SendHello(m) ==
    /\ fence' = [fence EXCEPT ![m] = 0]
    /\ tokenless' = [tokenless EXCEPT ![m] = FALSE]
    /\ hello' = [hello EXCEPT ![m] = {ownership}]
    /\ welcome' = [welcome EXCEPT ![m] = {}]
    /\ UNCHANGED <<generation, taken, former, takings, allowed, policy, ownership>>

Welcomes(m, set, replaces) ==
    /\ hello' = [hello EXCEPT ![m] = {}]
    /\ welcome' = [welcome EXCEPT ![m] = {[set |-> set, replaces |-> replaces]}]

Shares(c, found) == policy[c] = "eventual" /\ found.unfenced

\* The cluster takes the store for its first host.
\* @actor: server
Take(m) ==
    LET c == m[1] IN
    \E found \in hello[m] :
        LET after == IF found.owner = Nobody THEN generation[c] ELSE Higher(found.generation, generation[c]) + 1
            mine == [owner |-> <<c, takings[c] + 1>>, generation |-> after, unfenced |-> policy[c] = "eventual"]
        IN
        /\ taken[c] = NoOwnership /\ takings[c] < Takings /\ ~Shares(c, found)
        /\ found.owner[1] \in {0, c} \/ allowed[c]
        /\ allowed' = [allowed EXCEPT ![c] = FALSE]
        /\ generation' = [generation EXCEPT ![c] = after]
        /\ taken' = [taken EXCEPT ![c] = mine]
        /\ former' = [former EXCEPT ![c] = found.owner]
        /\ takings' = [takings EXCEPT ![c] = @ + 1]
        /\ Welcomes(m, mine, found.owner)
        /\ UNCHANGED <<policy, fence, tokenless, ownership>>

\* Later hosts may join unless they read another owner's record.
\* @actor: server
Join(m) ==
    LET c == m[1] IN
    \E found \in hello[m] :
        /\ IF Shares(c, found) THEN Welcomes(m, found, found.owner) ELSE
            /\ taken[c] # NoOwnership
            /\ found.owner \in {taken[c].owner, former[c]}
            /\ Welcomes(m, taken[c], found.owner)
        /\ allowed' = [allowed EXCEPT ![c] = FALSE]  \* a permission lasts only until the next host joins
        /\ UNCHANGED <<generation, taken, former, takings, policy, fence, tokenless, ownership>>

\* Compare-and-set the record. If it ends up different, the host must reread it and does not serve.
\* @actor: host m
SetOwnership(m) ==
    \E told \in welcome[m] :
        /\ ownership' = IF ownership.owner = told.replaces THEN told.set ELSE ownership
        /\ fence' = [fence EXCEPT ![m] = IF ownership' = told.set /\ ~told.set.unfenced THEN told.set.generation ELSE 0]
        /\ tokenless' = [tokenless EXCEPT ![m] = ownership' = told.set /\ told.set.unfenced]
        /\ welcome' = [welcome EXCEPT ![m] = {}]
        /\ UNCHANGED <<generation, taken, former, takings, allowed, policy, hello>>

\* An operator lets a cluster take the store: callboard namespace take-store, or restore --take-store.
\* @actor: server
GiveBack(c) ==
    /\ ~allowed[c] /\ takings[c] < Takings
    /\ allowed' = [allowed EXCEPT ![c] = TRUE]
    /\ taken' = [taken EXCEPT ![c] = NoOwnership]
    /\ former' = [former EXCEPT ![c] = Nobody]
    /\ UNCHANGED <<generation, takings, policy, fence, tokenless, hello, welcome, ownership>>

\* An operator deletes the namespace and creates it with another policy. Its hosts may keep running.
\* @actor: server
Recreate(c) ==
    /\ takings[c] < Takings
    /\ \E other \in Policies \ {policy[c]} : policy' = [policy EXCEPT ![c] = other]
    /\ taken' = [taken EXCEPT ![c] = NoOwnership]
    /\ former' = [former EXCEPT ![c] = Nobody]
    /\ UNCHANGED <<generation, takings, allowed, fence, tokenless, hello, welcome, ownership>>

Next ==
    \/ \E m \in Members : SendHello(m) \/ Take(m) \/ Join(m) \/ SetOwnership(m)
    \/ \E c \in Clusters : GiveBack(c) \/ Recreate(c)

Spec == Init /\ [][Next]_vars

-----------------------------------------------------------------------------
\* The store checks each token's generation, so it accepts only its owner's hosts.
StoreHasOneCluster == \A m \in Members : fence[m] # 0 /\ fence[m] = ownership.generation => m[1] = ownership.owner[1]

\* The store never accepts writes with and without fencing tokens at the same time.
AcceptsToken(m) == fence[m] # 0 /\ fence[m] = ownership.generation
AcceptsTokenless(m) == tokenless[m] /\ ownership.unfenced
FencingHasNoBypass == ~\E m, n \in Members : AcceptsToken(m) /\ AcceptsTokenless(n)

\* Each new owner, even a returning one, has a higher generation. A cluster's generation never
\* decreases.
GenerationsRise ==
    [][/\ ownership'.owner # ownership.owner => ownership'.generation > ownership.generation
       /\ \A c \in Clusters : generation'[c] >= generation[c]]_vars

\* No cluster takes another's store without an operator's command.
TakeoverIsExplicit ==
    [][\A c \in Clusters : takings'[c] > takings[c] /\ former'[c][1] \notin {0, c} => allowed[c]]_vars

TypeOK ==
    /\ \A c \in Clusters : generation[c] \in Nat /\ takings[c] \in 0..Takings
    /\ \A m \in Members : fence[m] \in Nat
=============================================================================

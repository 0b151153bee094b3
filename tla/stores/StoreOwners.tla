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
(* A database failover may lose the latest writes. It marks the record, and  *)
(* the store accepts no token until the cluster has claimed it again. Marks  *)
(* have no order, so a late hello from an earlier failover causes a claim    *)
(* too. The store may then hold any claim since the record in that hello.    *)
(*                                                                           *)
(* Not modelled: leases. A new owner waits for the previous owner's leases,  *)
(* but a previous owner that is still running keeps renewing them            *)
(* (NamespaceLives_BadFormerClusterRenews).                                  *)
(*                                                                           *)
(* In the code: core/state/store_owners.py, host/stores/ownership.py.        *)
EXTENDS Naturals, TLC

CONSTANTS
  Clusters,     \* numbers
  Hosts,        \* of each cluster
  Policies,     \* those with which a namespace may be recreated
  HasOperator,  \* whether anyone runs commands
  Failovers,    \* how often the database may fail over
  Takings       \* how often a cluster may take the store

ASSUME Assert(Policies \subseteq {"exclusive", "eventual"},
              "Policies: only exclusive and eventual namespaces have a store.")
ASSUME Assert(HasOperator \/ "eventual" \notin Policies,
              "Policies: only an operator changes the policy. Set HasOperator = TRUE.")
ASSUME Assert(Failovers < Takings,
              "Failovers: each needs another claim after the first. Raise Takings.")
ASSUME Assert(HasOperator \/ Failovers > 0 \/ Takings = 1,
              "Takings: nothing causes a second claim. Set HasOperator = TRUE, or raise Failovers.")

VARIABLES
  \* @owner: server
  generation,   \* cluster: generation of its fencing tokens
  taken,        \* cluster: the record that its hosts must write, NoOwnership before a claim
  former,       \* cluster: the token and mark that were there when it took the store
  oldest,       \* cluster: the number of its oldest claim that the store may still hold
  takings,      \* cluster: how often it took the store, so that each token is new
  allowed,      \* cluster: whether an operator has allowed a takeover
  policy,       \* cluster: the policy of its namespace
  \* @owner: host
  fence,        \* generation of the fencing tokens under which it serves, 0 if it has none
  tokenless,    \* whether it serves without fencing tokens
  \* @owner: network
  hello,        \* host to cluster: the record that the host read
  welcome,      \* cluster to host: the record to write, and the token that it replaces
  ownership,    \* the store's record, readable by all hosts
  database      \* its failovers so far, the records that a standby may hold, and the generations that failovers ended

claims == <<generation, taken, former, oldest, takings>>
store == <<ownership, database>>
vars == <<claims, allowed, policy, fence, tokenless, hello, welcome, store>>

Nobody == <<0, 0>>
\* `mark` is the number of the latest failover, or 0 if the record was written after it.
NoOwnership == [owner |-> Nobody, mark |-> 0, generation |-> 0, unfenced |-> FALSE]
\* What the store's compare-and-set compares.
Token(record) == [owner |-> record.owner, mark |-> record.mark]
Members == {<<c, h>> : c \in Clusters, h \in Hosts}  \* with \X, TLC 2.15 cannot print a random behaviour
Higher(a, b) == IF a > b THEN a ELSE b

Init ==
    /\ generation = [c \in Clusters |-> 2 * c]  \* a cluster that was restored from a backup has a higher one
    /\ taken = [c \in Clusters |-> NoOwnership]
    /\ former = [c \in Clusters |-> Token(NoOwnership)]
    /\ oldest = [c \in Clusters |-> 0]
    /\ takings = [c \in Clusters |-> 0]
    /\ allowed = [c \in Clusters |-> FALSE]
    /\ policy = [c \in Clusters |-> "exclusive"]
    /\ tokenless = [m \in Members |-> FALSE]
    /\ fence = [m \in Members |-> 0]
    /\ hello = [m \in Members |-> {}]
    /\ welcome = [m \in Members |-> {}]
    /\ ownership = NoOwnership
    /\ database = [failovers |-> 0, standby |-> {NoOwnership}, ended |-> {}]

-----------------------------------------------------------------------------
\* A host starts or restarts, and reads the ownership record.
\* @actor: host m
SendHello(m) ==
    /\ fence' = [fence EXCEPT ![m] = 0]
    /\ tokenless' = [tokenless EXCEPT ![m] = FALSE]
    /\ hello' = [hello EXCEPT ![m] = {ownership}]
    /\ welcome' = [welcome EXCEPT ![m] = {}]
    /\ UNCHANGED <<claims, allowed, policy, store>>

Welcomes(m, set, replaces) ==
    /\ hello' = [hello EXCEPT ![m] = {}]
    /\ welcome' = [welcome EXCEPT ![m] = {[set |-> set, replaces |-> replaces]}]

Shares(c, found) == policy[c] = "eventual" /\ found.unfenced

IsRecentClaim(c, found) == found.owner[1] = c /\ found.owner[2] \in oldest[c]..takings[c]

\* Any other record means that the cluster has lost the store, or that the store is an old dump.
Recognizes(c, found) == taken[c] # NoOwnership /\ (IsRecentClaim(c, found) \/ found.owner = former[c].owner)

IsNewFailover(c, found) == ~Shares(c, found) /\ found.mark # 0 /\ Token(found) # former[c]

\* A failover may have lost another cluster's claim. The code skips a pseudorandom number of generations, and
\* this module assumes that it thereby finds an unused one.
Unused == 1 + CHOOSE g \in {generation[c] : c \in Clusters} : \A c \in Clusters : g >= generation[c]

Claims(m, found) ==
    LET c == m[1]
        after == IF found.mark # 0 THEN Unused
                 ELSE IF found.owner = Nobody THEN generation[c]
                 ELSE Higher(found.generation, generation[c]) + 1
        mine == [owner |-> <<c, takings[c] + 1>>, mark |-> 0, generation |-> after, unfenced |-> policy[c] = "eventual"]
    IN
    /\ takings[c] < Takings
    /\ allowed' = [allowed EXCEPT ![c] = FALSE]
    /\ generation' = [generation EXCEPT ![c] = after]
    /\ taken' = [taken EXCEPT ![c] = mine]
    /\ former' = [former EXCEPT ![c] = Token(found)]
    /\ takings' = [takings EXCEPT ![c] = @ + 1]
    /\ Welcomes(m, mine, Token(found))
    /\ UNCHANGED <<policy, fence, tokenless, store>>

\* The cluster takes the store for its first host.
\* @actor: server
Take(m) ==
    LET c == m[1] IN
    \E found \in hello[m] :
        /\ taken[c] = NoOwnership /\ ~Shares(c, found)
        /\ found.owner[1] \in {0, c} \/ allowed[c]
        /\ Claims(m, found)
        /\ oldest' = [oldest EXCEPT ![c] = takings[c] + 1]

\* The cluster claims its store again, because a hello reports a failover. The hello may be late.
\* @actor: server
Reclaim(m) ==
    LET c == m[1] IN
    \E found \in hello[m] :
        /\ Recognizes(c, found) /\ IsNewFailover(c, found)
        /\ Claims(m, found)
        /\ oldest' = [oldest EXCEPT ![c] = IF IsRecentClaim(c, found) THEN found.owner[2] ELSE @]

\* Later hosts may join unless they read another owner's record.
\* @actor: server
Join(m) ==
    LET c == m[1] IN
    \E found \in hello[m] :
        /\ IF Shares(c, found) THEN Welcomes(m, found, Token(found)) ELSE
            /\ Recognizes(c, found) /\ ~IsNewFailover(c, found)
            /\ Welcomes(m, taken[c], Token(found))
        /\ allowed' = [allowed EXCEPT ![c] = FALSE]  \* a permission lasts only until the next host joins
        /\ UNCHANGED <<claims, policy, fence, tokenless, store>>

\* Compare-and-set the record. If it ends up different, the host must reread it and does not serve.
\* @actor: host m
SetOwnership(m) ==
    \E told \in welcome[m] :
        /\ ownership' = IF Token(ownership) = told.replaces THEN told.set ELSE ownership
        /\ database' = [database EXCEPT !.standby = IF database.failovers < Failovers THEN @ \cup {ownership'} ELSE @]
        /\ fence' = [fence EXCEPT ![m] = IF ownership' = told.set /\ ~told.set.unfenced THEN told.set.generation ELSE 0]
        /\ tokenless' = [tokenless EXCEPT ![m] = ownership' = told.set /\ told.set.unfenced]
        /\ welcome' = [welcome EXCEPT ![m] = {}]
        /\ UNCHANGED <<claims, allowed, policy, hello>>

\* A standby takes over. It may lack any suffix of the writes since the previous failover.
\* @actor: network
FailOver ==
    /\ database.failovers < Failovers
    /\ \E kept \in database.standby : ownership' = [kept EXCEPT !.mark = database.failovers + 1]
    /\ database' = [failovers |-> database.failovers + 1, standby |-> {ownership'},
                    ended |-> database.ended \cup {record.generation : record \in database.standby}]
    /\ UNCHANGED <<claims, allowed, policy, fence, tokenless, hello, welcome>>

\* An operator lets a cluster take the store: callboard namespace take-store, or restore --take-store.
\* @actor: server
GiveBack(c) ==
    /\ HasOperator /\ ~allowed[c] /\ takings[c] < Takings
    /\ allowed' = [allowed EXCEPT ![c] = TRUE]
    /\ taken' = [taken EXCEPT ![c] = NoOwnership]
    /\ former' = [former EXCEPT ![c] = Token(NoOwnership)]
    /\ UNCHANGED <<generation, oldest, takings, policy, fence, tokenless, hello, welcome, store>>

\* An operator deletes the namespace and creates it with another policy. Its hosts may keep running.
\* @actor: server
Recreate(c) ==
    /\ HasOperator /\ takings[c] < Takings
    /\ \E other \in Policies \ {policy[c]} : policy' = [policy EXCEPT ![c] = other]
    /\ taken' = [taken EXCEPT ![c] = NoOwnership]
    /\ former' = [former EXCEPT ![c] = Token(NoOwnership)]
    /\ UNCHANGED <<generation, oldest, takings, allowed, fence, tokenless, hello, welcome, store>>

Next ==
    \/ \E m \in Members : SendHello(m) \/ Take(m) \/ Reclaim(m) \/ Join(m) \/ SetOwnership(m)
    \/ \E c \in Clusters : GiveBack(c) \/ Recreate(c)
    \/ FailOver

Spec == Init /\ [][Next]_vars

-----------------------------------------------------------------------------
AcceptsToken(m) == fence[m] # 0 /\ fence[m] = ownership.generation /\ ownership.mark = 0

\* The store checks each token's generation, so it accepts only its owner's hosts.
StoreHasOneCluster == \A m \in Members : AcceptsToken(m) => m[1] = ownership.owner[1]

\* The store never accepts writes with and without fencing tokens at the same time.
AcceptsTokenless(m) == tokenless[m] /\ ownership.unfenced
FencingHasNoBypass == ~\E m, n \in Members : AcceptsToken(m) /\ AcceptsTokenless(n)

\* A failover may have lost fencing tokens, so no generation that was in use before it is accepted again.
FailoverEndsGeneration == \A m \in Members : AcceptsToken(m) => fence[m] \notin database.ended

\* With one cluster and no operator: a host that reads the record now is not rejected.
FailoversNeedNoOperator == \A c \in Clusters : taken[c] # NoOwnership => Recognizes(c, ownership)

\* Each new owner, even a returning one, has a higher generation. A cluster's generation never
\* decreases.
GenerationsRise ==
    [][/\ ownership'.owner # ownership.owner /\ ownership'.mark = 0 => ownership'.generation > ownership.generation
       /\ \A c \in Clusters : generation'[c] >= generation[c]]_vars

\* No cluster takes another's store without an operator's command. After a failover, it may repeat that takeover.
TakeoverIsExplicit ==
    [][\A c \in Clusters : takings'[c] > takings[c] /\ former'[c].owner[1] \notin {0, c} =>
                               allowed[c] \/ former'[c].owner = former[c].owner]_vars

TypeOK ==
    /\ \A c \in Clusters : generation[c] \in Nat /\ takings[c] \in 0..Takings
    /\ \A m \in Members : fence[m] \in Nat
=============================================================================

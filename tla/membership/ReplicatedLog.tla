---------------------------- MODULE ReplicatedLog ----------------------------
(***************************************************************************)
(* A log that replicas agree on, as the embedded consensus engine keeps it *)
(* (Raft). RaftMembership says what the entries mean.                      *)
(*                                                                         *)
(* A replica has three kinds of state:                                     *)
(* - Volatile: its role and applied index, lost in any crash.              *)
(* - Written: term, vote and log. These survive a process kill, but a      *)
(*   power loss discards anything unsynced.                                *)
(* - Synced: `meta` and `synced`, which survive a power loss.              *)
(* Crash and restart are one step. A replica that is down simply takes no  *)
(* steps.                                                                  *)
(*                                                                         *)
(* Messages stay in the network, so each may be received late, repeatedly, *)
(* out of order or never. Loss and duplication need no actions. Sending    *)
(* early covers any later delivery, so a leader sends an entry in the step *)
(* that appends it.                                                        *)
(*                                                                         *)
(* Not modelled: snapshots, log compaction, reconfiguration (callboard's   *)
(* replica set is fixed), entry batching, timers, and how a leader finds   *)
(* where a follower's log diverges (it sends all its entries up front).    *)
(*                                                                         *)
(* In the code: the consensus engines (term, vote, log, sync).             *)
(***************************************************************************)
EXTENDS Integers, FiniteSets, Sequences

CONSTANTS
  Replicas,       \* identities of the replicas
  Nobody,         \* not a replica
  Indices,        \* log positions that are considered
  Values,         \* what users of the log may append
  AsTheEngine     \* FALSE, except in configs that say otherwise. TRUE: a replica also hears of a newer term
                  \* without being asked for a vote, and remembers across terms what it knows to be
                  \* committed, as the embedded engine does

VARIABLES
  \* @owner: replica
  term,         \* highest term that a replica has written
  vote,         \* the replica that it voted for in that term
  meta,         \* the term and vote that it has synced
  log,          \* its log as written
  synced,       \* its log as synced
  role,         \* "follower", "candidate" or "leader"
  applied,      \* how many entries of its log it has applied
  \* @owner: network
  candidacies,  \* requests for votes: [term, from, idx, lastTerm]
  votes,        \* [term, from, to]
  appends,      \* entries sent by leaders: [term, from, idx, prevTerm, entry]
  confirmed,    \* "synced up to this entry of this term's leader": [term, from, idx]
  commits,      \* "committed up to here": [term, idx, entryTerm]
  \* @owner: ghost
  committed     \* entries that some replica has applied

\* Variable groups for UNCHANGED.
votingVars == <<term, vote, meta>>
electionVars == <<candidacies, votes>>
logVars == <<votingVars, log, synced, role, applied, electionVars, appends, confirmed, commits, committed>>

Quorum(S) == 2 * Cardinality(S) > Cardinality(Replicas)

-----------------------------------------------------------------------------
(* Entries and messages. An entry has a term; the log does not look at the  *)
(* other fields. A leader's first entry has the kind "epoch".               *)

Entry(t, kind, what, epoch) == [term |-> t, kind |-> kind, what |-> what, epoch |-> epoch]

TermAt(l, i) == IF i = 0 THEN 0 ELSE l[i].term

LastTerm(l) == TermAt(l, Len(l))

Candidacy(t, r, l) == [term |-> t, from |-> r, idx |-> Len(l), lastTerm |-> LastTerm(l)]
Vote(t, r, c) == [term |-> t, from |-> r, to |-> c]
AppendMessage(t, r, l, i) == [term |-> t, from |-> r, idx |-> i, prevTerm |-> TermAt(l, i - 1), entry |-> l[i]]
Confirmation(t, r, i) == [term |-> t, from |-> r, idx |-> i]
CommitMessage(t, i, e) == [term |-> t, idx |-> i, entryTerm |-> e.term]

(* Whether a log contains the message's entry at its index. *)
Has(l, m) == Len(l) >= m.idx /\ TermAt(l, m.idx) = m.entry.term

(***************************************************************************)
(* What replica r may confirm in term t when d is its synced log: the      *)
(* entries that the leader of that term has sent and that r holds. Raft    *)
(* guarantees that all earlier entries then agree as well.                 *)
(***************************************************************************)
Confirmations(r, t, d) ==
  {Confirmation(t, r, m.idx) : m \in {x \in appends : x.term = t /\ x.from # r /\ Has(d, x)}}

-----------------------------------------------------------------------------
(***************************************************************************)
(* Elections. A term and vote are synced before sending any message that   *)
(* depends on them.                                                        *)
(***************************************************************************)
\* A replica starts an election: it raises its term, votes for itself and asks for votes.
\* @actor: replica r
Timeout(r) ==
  /\ role[r] # "leader"
  /\ term' = [term EXCEPT ![r] = @ + 1]
  /\ vote' = [vote EXCEPT ![r] = r]
  /\ meta' = [meta EXCEPT ![r] = [term |-> term[r] + 1, vote |-> r]]
  /\ role' = [role EXCEPT ![r] = "candidate"]
  /\ candidacies' = candidacies \cup {Candidacy(term[r] + 1, r, log[r])}
  /\ votes' = votes \cup {Vote(term[r] + 1, r, r)}
  /\ UNCHANGED <<log, synced, applied, appends, confirmed, commits, committed>>

UpToDate(m, l) ==
  \/ m.lastTerm > LastTerm(l)
  \/ (m.lastTerm = LastTerm(l) /\ m.idx >= Len(l))

\* A replica votes for a candidate whose log is at least as up to date as its own.
\* @actor: replica r
GrantVote(r, c) ==
  \E m \in candidacies :
    /\ m.from = c
    /\ \/ m.term > term[r]
       \/ (m.term = term[r] /\ vote[r] = Nobody)
    /\ UpToDate(m, log[r])
    /\ term' = [term EXCEPT ![r] = m.term]
    /\ vote' = [vote EXCEPT ![r] = c]
    /\ meta' = [meta EXCEPT ![r] = [term |-> m.term, vote |-> c]]
    /\ role' = [role EXCEPT ![r] = "follower"]
    /\ votes' = votes \cup {Vote(m.term, r, c)}
    /\ UNCHANGED <<log, synced, applied, candidacies, appends, confirmed, commits, committed>>

\* A replica adopts a candidate's newer term, but does not vote for it.
\* @actor: replica r
RejectVote(r, c) ==
  \E m \in candidacies :
    /\ m.from = c
    /\ m.term > term[r]
    /\ AsTheEngine \/ ~UpToDate(m, log[r])
    /\ term' = [term EXCEPT ![r] = m.term]
    /\ vote' = [vote EXCEPT ![r] = Nobody]
    /\ meta' = [meta EXCEPT ![r] = [term |-> m.term, vote |-> Nobody]]
    /\ role' = [role EXCEPT ![r] = "follower"]
    /\ UNCHANGED <<log, synced, applied, electionVars, appends, confirmed, commits, committed>>

VotersFor(r) == {s \in Replicas : Vote(term[r], s, r) \in votes}

(***************************************************************************)
(* A new leader sends all its entries under its own term, and an epoch     *)
(* entry on top of them.                                                   *)
(***************************************************************************)
\* A candidate with a majority of the votes becomes leader, and appends an epoch entry.
\* @actor: replica r
BecomeLeader(r) ==
  /\ role[r] = "candidate"
  /\ Quorum(VotersFor(r))
  /\ role' = [role EXCEPT ![r] = "leader"]
  /\ LET l == Append(log[r], Entry(term[r], "epoch", "", 0)) IN
       /\ log' = [log EXCEPT ![r] = l]
       /\ appends' = appends \cup {AppendMessage(term[r], r, l, i) : i \in 1..Len(l)}
  /\ UNCHANGED <<votingVars, synced, applied, electionVars, confirmed, commits, committed>>

(***************************************************************************)
(* Replication. An existing entry and those after it are left alone, so    *)
(* that a late message cannot truncate the log. Redundant messages are     *)
(* ignored.                                                                *)
(***************************************************************************)
WithEntry(l, m) ==
  IF Has(l, m) THEN l ELSE Append(SubSeq(l, 1, m.idx - 1), m.entry)

BringsNews(r, m) ==
  \/ m.term > term[r]
  \/ role[r] = "candidate"
  \/ ~Has(log[r], m)
  \/ (Has(synced[r], m) /\ Confirmation(m.term, r, m.idx) \notin confirmed)

\* A replica writes one of the leader's entries to its own log.
\* @actor: replica r
RecvAppend(r, i) ==
  \E m \in appends :
    /\ m.idx = i
    /\ m.from # r
    /\ m.term >= term[r]
    /\ i - 1 <= Len(log[r])
    /\ TermAt(log[r], i - 1) = m.prevTerm
    /\ BringsNews(r, m)
    /\ LET voted == IF m.term > term[r] THEN Nobody ELSE vote[r] IN
         /\ term' = [term EXCEPT ![r] = m.term]
         /\ vote' = [vote EXCEPT ![r] = voted]
         /\ meta' = [meta EXCEPT ![r] = [term |-> m.term, vote |-> voted]]
    /\ role' = [role EXCEPT ![r] = "follower"]
    /\ log' = [log EXCEPT ![r] = WithEntry(log[r], m)]
    /\ confirmed' = confirmed \cup Confirmations(r, m.term, synced[r])
    /\ UNCHANGED <<synced, applied, electionVars, appends, commits, committed>>

\* A replica syncs its log to disk, and confirms the entries that the leader has sent it.
\* @actor: replica r
Sync(r) ==
  /\ synced[r] # log[r]
  /\ synced' = [synced EXCEPT ![r] = log[r]]
  /\ confirmed' = confirmed \cup Confirmations(r, term[r], log[r])
  /\ UNCHANGED <<votingVars, log, role, applied, electionVars, appends, commits, committed>>

(***************************************************************************)
(* An entry is committed when a majority has it synced and an entry of the *)
(* leader's own term with it: entries of earlier terms are never committed *)
(* by counting alone.                                                      *)
(***************************************************************************)
Holders(r, k) ==
  {s \in Replicas :
     IF s = r
     THEN Len(synced[r]) >= k /\ TermAt(synced[r], k) = log[r][k].term
     ELSE \E m \in confirmed : m.from = s /\ m.term = term[r] /\ m.idx >= k}

LeaderKnowsCommitted(r, n) ==
  /\ role[r] = "leader"
  /\ \E k \in n..Len(log[r]) :
       /\ log[r][k].term = term[r]
       /\ Quorum(Holders(r, k))

FollowerKnowsCommitted(r, n) ==
  /\ AsTheEngine \/ role[r] # "leader"
  /\ \E m \in commits :
       /\ m.term = term[r] \/ (AsTheEngine /\ m.term < term[r])
       /\ m.idx >= n
       /\ m.idx <= Len(log[r])
       /\ TermAt(log[r], m.idx) = m.entryTerm

\* A replica applies the next entry of its log, which it knows to be committed.
\* @actor: replica r
Apply(r) ==
  LET n == applied[r] + 1
  IN /\ n <= Len(log[r])
     /\ LeaderKnowsCommitted(r, n) \/ FollowerKnowsCommitted(r, n)
     /\ applied' = [applied EXCEPT ![r] = n]
     /\ commits' = IF role[r] = "leader" THEN commits \cup {CommitMessage(term[r], n, log[r][n])} ELSE commits
     /\ committed' = IF n > Len(committed) THEN Append(committed, log[r][n]) ELSE committed
     /\ UNCHANGED <<votingVars, log, synced, role, electionVars, appends, confirmed>>

(***************************************************************************)
(* The leader appends a client value and sends the new entry.              *)
(***************************************************************************)
\* The leader appends an entry to its log, and sends it to the other replicas.
\* @actor: replica r
LeaderAppends(r, e) ==
  /\ role[r] = "leader"
  /\ LET l == Append(log[r], e) IN
       /\ log' = [log EXCEPT ![r] = l]
       /\ appends' = appends \cup {AppendMessage(term[r], r, l, Len(l))}
  /\ UNCHANGED <<votingVars, synced, role, applied, electionVars, confirmed, commits, committed>>

\* The leader appends a client's value to its log.
\* @actor: replica r
Propose(r, v) == LeaderAppends(r, Entry(term[r], "value", v, 0))

(***************************************************************************)
(* A leader's epoch has started when the leader has applied its own first  *)
(* entry: from then on it knows all that was committed before.             *)
(***************************************************************************)
EpochStarted(r) ==
  /\ role[r] = "leader"
  /\ TermAt(log[r], applied[r]) = term[r]

-----------------------------------------------------------------------------
(* Faults. *)

\* A replica crashes, and restarts as a follower that has its log but has applied nothing.
\* A leadership transfer needs no action of its own: to step down is Kill followed
\* by Apply of the same entries, and the successor may take Timeout at any time.
\* @actor: environment
Kill(r) ==
  /\ role[r] # "follower" \/ applied[r] # 0
  /\ role' = [role EXCEPT ![r] = "follower"]
  /\ applied' = [applied EXCEPT ![r] = 0]
  /\ UNCHANGED <<votingVars, log, synced, electionVars, appends, confirmed, commits, committed>>

(***************************************************************************)
(* Without anything unsynced, a power loss is no more than a kill.         *)
(***************************************************************************)
\* A replica loses power, and restarts with only what it has synced.
\* @actor: environment
LosePower(r) ==
  /\ log[r] # synced[r] \/ meta[r] # [term |-> term[r], vote |-> vote[r]]
  /\ role' = [role EXCEPT ![r] = "follower"]
  /\ applied' = [applied EXCEPT ![r] = 0]
  /\ term' = [term EXCEPT ![r] = meta[r].term]
  /\ vote' = [vote EXCEPT ![r] = meta[r].vote]
  /\ log' = [log EXCEPT ![r] = synced[r]]
  /\ UNCHANGED <<meta, synced, electionVars, appends, confirmed, commits, committed>>

(***************************************************************************)
(* For users of the log: an operator stops all replicas and starts another *)
(* cluster on them with empty logs. No message of the old cluster arrives  *)
(* at the new one.                                                         *)
(***************************************************************************)
\* Not in Next: only the action Restore of RaftMembership takes this step.
AnotherCluster ==
  /\ term' = [r \in Replicas |-> 0]
  /\ vote' = [r \in Replicas |-> Nobody]
  /\ meta' = [r \in Replicas |-> [term |-> 0, vote |-> Nobody]]
  /\ log' = [r \in Replicas |-> <<>>]
  /\ synced' = [r \in Replicas |-> <<>>]
  /\ role' = [r \in Replicas |-> "follower"]
  /\ applied' = [r \in Replicas |-> 0]
  /\ candidacies' = {}
  /\ votes' = {}
  /\ appends' = {}
  /\ confirmed' = {}
  /\ commits' = {}
  /\ committed' = <<>>

-----------------------------------------------------------------------------

Init ==
  /\ term = [r \in Replicas |-> 0]
  /\ vote = [r \in Replicas |-> Nobody]
  /\ meta = [r \in Replicas |-> [term |-> 0, vote |-> Nobody]]
  /\ log = [r \in Replicas |-> <<>>]
  /\ synced = [r \in Replicas |-> <<>>]
  /\ role = [r \in Replicas |-> "follower"]
  /\ applied = [r \in Replicas |-> 0]
  /\ candidacies = {}
  /\ votes = {}
  /\ appends = {}
  /\ confirmed = {}
  /\ commits = {}
  /\ committed = <<>>

Next ==
  \/ \E r \in Replicas : Timeout(r) \/ BecomeLeader(r) \/ Sync(r) \/ Apply(r) \/ Kill(r) \/ LosePower(r)
  \/ \E r, c \in Replicas : GrantVote(r, c) \/ RejectVote(r, c)
  \/ \E r \in Replicas, i \in Indices : RecvAppend(r, i)
  \/ \E r \in Replicas, v \in Values : Propose(r, v)

Spec == Init /\ [][Next]_logVars

-----------------------------------------------------------------------------
(* Properties. *)

TypeOK ==
  \A r \in Replicas :
    /\ term[r] \in Nat
    /\ vote[r] \in Replicas \cup {Nobody}
    /\ role[r] \in {"follower", "candidate", "leader"}
    /\ applied[r] <= Len(log[r])
    /\ meta[r].term <= term[r]

OneLeaderInTerm ==
  \A r, s \in Replicas : (role[r] = "leader" /\ role[s] = "leader" /\ term[r] = term[s]) => r = s

(* An index and a term name one entry. *)
LogMatching ==
  \A r, s \in Replicas : \A i \in 1..Len(log[r]) :
    (i <= Len(log[s]) /\ TermAt(log[s], i) = log[r][i].term) => (log[s][i] = log[r][i])

(* Replicas apply the same entries in the same order. *)
ReplicaAgreement ==
  \A r \in Replicas :
    /\ applied[r] <= Len(committed)
    /\ \A i \in 1..applied[r] : log[r][i] = committed[i]

(***************************************************************************)
(* If all replicas lost power now, then whichever majority came back, any  *)
(* replica that it can elect has the first n committed entries.            *)
(***************************************************************************)
Holds(l, n) == Len(l) >= n /\ (\A i \in 1..n : l[i] = committed[i])

\* Uses the replicas' own voting rule, so that a wrong rule is caught before it decides an election.
Electable(r, S) == \A s \in S \ {r} : UpToDate(Candidacy(0, r, synced[r]), synced[s])

SurvivesPowerLoss(n) ==
  \A S \in SUBSET Replicas : Quorum(S) =>
    (\A r \in S : Electable(r, S) => Holds(synced[r], n))

(* No entry that any replica has applied can be lost. *)
CommittedSurvives == (committed # <<>>) => SurvivesPowerLoss(Len(committed))
=============================================================================

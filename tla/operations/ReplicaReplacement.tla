------------------------- MODULE ReplicaReplacement -------------------------
(***************************************************************************)
(* Replacing a replica's lost data directory while the others keep serving *)
(* (`callboard replica replace`). Survivors accept the replacement one by  *)
(* one. Each then switches to a new peer set and communicates only within  *)
(* it.                                                                     *)
(*                                                                         *)
(* State belongs to directories, and the lost replica has two: "old" and   *)
(* "new". The old one keeps running in the old peer set, because it may    *)
(* not really be gone. A copied ticket can create several new directories. *)
(*                                                                         *)
(* Raft is minimal here: an entry is just its term, and writes are         *)
(* immediately durable. See ReplicatedLog for the rest. Messages may be    *)
(* delayed, duplicated or lost.                                            *)
(*                                                                         *)
(* In the code: `PysyncobjEngine.accept_replacement` (Accept),             *)
(* `Core._finish_joining` (BecomeVoter), `Directory.register_peer` (Counts, Meet),  *)
(* `Directory.note_peer_active` (Admitted).                                      *)
(***************************************************************************)
EXTENDS Integers, FiniteSets, Sequences

CONSTANTS
  Survivors,  \* replicas that keep their directories
  New         \* directories that are made from the ticket

Old == "old"
Directories == Survivors \cup {Old} \cup New
GroupSize == Cardinality(Survivors) + 1
Nobody == "nobody"

VARIABLES
  \* @owner: replica
  peerSet,        \* 1, or 2 after the replacement was accepted
  term,           \* highest term that a directory knows
  vote,           \* whom it voted for in that term
  log,            \* terms of its entries
  role,           \* "follower", "candidate" or "leader"
  voter,          \* whether it votes and stands for election
  met,            \* the new directory whose id it has stored
  \* @owner: network
  admissions,     \* "I have stored your id": [from, to]
  candidacies,    \* requests for votes: [set, term, from, idx, lastTerm]
  votes,          \* [set, term, from, to]
  appends,        \* entries that leaders send: [set, term, idx, prevTerm, entry]
  confirmed,      \* "I hold the first idx entries of this term's leader": [set, term, from, idx]
  commits,        \* "committed up to here": [set, term, idx]
  \* @owner: ghost
  committed,      \* [idx, entry, term]: committed by the leader of this term
  elected         \* [term, who]

replicaVars == <<peerSet, term, vote, log, role, voter>>
meetingVars == <<met, admissions>>
vars == <<replicaVars, meetingVars, candidacies, votes, appends, confirmed, commits, committed, elected>>

Quorum(S) == 2 * Cardinality(S) > GroupSize
TermAt(l, i) == IF i = 0 THEN 0 ELSE l[i]
LastTerm(l) == TermAt(l, Len(l))

(***************************************************************************)
(* A link closes when either end changes its peer set, so a message is     *)
(* received only in the set in which it was sent.                          *)
(***************************************************************************)
Counts(m, d) == m.set = peerSet[d]

(* A new directory reads entries only when a majority of the group has stored its id. *)
Admitted(d) == d \in New => Quorum({m.from : m \in {a \in admissions : a.to = d}})

AppendMessage(d, l, i) == [set |-> peerSet[d], term |-> term[d], idx |-> i, prevTerm |-> TermAt(l, i - 1), entry |-> l[i]]

(* The group has served for a while, and one of the survivors leads it. *)
Init ==
  /\ peerSet = [d \in Directories |-> IF d \in New THEN 2 ELSE 1]
  /\ term = [d \in Directories |-> IF d \in New THEN 0 ELSE 1]
  /\ log = [d \in Directories |-> IF d \in New THEN <<>> ELSE <<1>>]
  /\ voter = [d \in Directories |-> d \notin New]
  /\ met = [d \in Directories |-> Nobody]
  /\ \E leader \in Survivors :
       /\ role = [d \in Directories |-> IF d = leader THEN "leader" ELSE "follower"]
       /\ vote = [d \in Directories |-> IF d \in New THEN Nobody ELSE leader]
       /\ elected = {[term |-> 1, who |-> leader]}
  /\ admissions = {}
  /\ candidacies = {}
  /\ votes = {}
  /\ appends = {}
  /\ confirmed = {}
  /\ commits = {}
  /\ committed = {[idx |-> 1, entry |-> 1, term |-> 1]}

-----------------------------------------------------------------------------
(* Raft. *)

\* @actor: replica d
Timeout(d) ==
  /\ voter[d]
  /\ role[d] # "leader"
  /\ term' = [term EXCEPT ![d] = @ + 1]
  /\ vote' = [vote EXCEPT ![d] = d]
  /\ role' = [role EXCEPT ![d] = "candidate"]
  /\ candidacies' = candidacies \cup
       {[set |-> peerSet[d], term |-> term[d] + 1, from |-> d, idx |-> Len(log[d]), lastTerm |-> LastTerm(log[d])]}
  /\ votes' = votes \cup {[set |-> peerSet[d], term |-> term[d] + 1, from |-> d, to |-> d]}
  /\ UNCHANGED <<peerSet, log, voter, appends, confirmed, commits, committed, elected, meetingVars>>

UpToDate(m, l) ==
  \/ m.lastTerm > LastTerm(l)
  \/ (m.lastTerm = LastTerm(l) /\ m.idx >= Len(l))

\* @actor: replica d
GrantVote(d) ==
  \E m \in candidacies :
    /\ voter[d]
    /\ Counts(m, d)
    /\ m.term > term[d] \/ (m.term = term[d] /\ vote[d] = Nobody)
    /\ UpToDate(m, log[d])
    /\ term' = [term EXCEPT ![d] = m.term]
    /\ vote' = [vote EXCEPT ![d] = m.from]
    /\ role' = [role EXCEPT ![d] = "follower"]
    /\ votes' = votes \cup {[set |-> peerSet[d], term |-> m.term, from |-> d, to |-> m.from]}
    /\ UNCHANGED <<peerSet, log, voter, candidacies, appends, confirmed, commits, committed, elected, meetingVars>>

VotersFor(d) == {m.from : m \in {v \in votes : v.to = d /\ v.term = term[d] /\ Counts(v, d)}}

(* A new leader sends all its entries, followed by one from its own term. *)
\* @actor: replica d
BecomeLeader(d) ==
  /\ role[d] = "candidate"
  /\ Quorum(VotersFor(d))
  /\ role' = [role EXCEPT ![d] = "leader"]
  /\ LET l == Append(log[d], term[d]) IN
       /\ log' = [log EXCEPT ![d] = l]
       /\ appends' = appends \cup {AppendMessage(d, l, i) : i \in 1..Len(l)}
  /\ elected' = elected \cup {[term |-> term[d], who |-> d]}
  /\ UNCHANGED <<peerSet, term, vote, voter, candidacies, votes, confirmed, commits, committed, meetingVars>>

\* @actor: replica d
Propose(d) ==
  /\ role[d] = "leader"
  /\ LET l == Append(log[d], term[d]) IN
       /\ log' = [log EXCEPT ![d] = l]
       /\ appends' = appends \cup {AppendMessage(d, l, i) : i \in 1..Len(l)}
  /\ UNCHANGED <<peerSet, term, vote, role, voter, candidacies, votes, confirmed, commits, committed, elected,
                 meetingVars>>

\* @actor: replica d
Follow(d) ==
  \E m \in appends :
    /\ Admitted(d)
    /\ Counts(m, d)
    /\ m.term > term[d] \/ (m.term = term[d] /\ role[d] # "leader")
    /\ Len(log[d]) >= m.idx - 1
    /\ TermAt(log[d], m.idx - 1) = m.prevTerm
    /\ log' = [log EXCEPT ![d] = IF Len(@) >= m.idx /\ @[m.idx] = m.entry THEN @
                                 ELSE Append(SubSeq(@, 1, m.idx - 1), m.entry)]
    /\ confirmed' = confirmed \cup {[set |-> peerSet[d], term |-> m.term, from |-> d, idx |-> m.idx]}
    /\ vote' = [vote EXCEPT ![d] = IF m.term > term[d] THEN Nobody ELSE @]
    /\ term' = [term EXCEPT ![d] = m.term]
    /\ role' = [role EXCEPT ![d] = "follower"]
    /\ UNCHANGED <<peerSet, voter, candidacies, votes, appends, commits, committed, elected, meetingVars>>

Holders(d, i) ==
  {d} \cup {m.from : m \in {c \in confirmed : c.term = term[d] /\ c.idx >= i /\ Counts(c, d)}}

\* @actor: replica d
Commit(d) ==
  /\ role[d] = "leader"
  /\ \E i \in 1..Len(log[d]) :
       /\ log[d][i] = term[d]
       /\ Quorum(Holders(d, i))
       /\ commits' = commits \cup {[set |-> peerSet[d], term |-> term[d], idx |-> i]}
       /\ committed' = committed \cup {[idx |-> j, entry |-> log[d][j], term |-> term[d]] : j \in 1..i}
  /\ UNCHANGED <<replicaVars, candidacies, votes, appends, confirmed, elected, meetingVars>>

-----------------------------------------------------------------------------
(* The replacement. *)

(***************************************************************************)
(* A survivor starts rejecting the old directory. It steps down and        *)
(* disregards all earlier messages.                                        *)
(***************************************************************************)
\* @actor: replica d
Accept(d) ==
  /\ d \in Survivors
  /\ peerSet[d] = 1
  /\ peerSet' = [peerSet EXCEPT ![d] = 2]
  /\ role' = [role EXCEPT ![d] = "follower"]
  /\ UNCHANGED <<term, vote, log, voter, candidacies, votes, appends, confirmed, commits, committed, elected,
                 meetingVars>>

(* A survivor stores the id of the first new directory that it meets, and rejects others. *)
\* @actor: replica d
Meet(d) ==
  /\ d \in Survivors
  /\ peerSet[d] = 2
  /\ met[d] = Nobody
  /\ \E n \in New :
       /\ met' = [met EXCEPT ![d] = n]
       /\ admissions' = admissions \cup {[from |-> d, to |-> n]}
  /\ UNCHANGED <<replicaVars, candidacies, votes, appends, confirmed, commits, committed, elected>>

(***************************************************************************)
(* The new directory becomes a voter once it knows that an entry from the  *)
(* current leader's term is committed. That leader was elected by          *)
(* survivors alone, so it has every earlier commit. The old directory may  *)
(* have voted in this term, so the new one votes only in later terms.      *)
(***************************************************************************)
\* @actor: replica d
BecomeVoter(d) ==
  /\ ~voter[d]
  /\ \E m \in commits, c \in confirmed :
       /\ Counts(m, d)
       /\ m.term = term[d]
       /\ c.from = d
       /\ c.term = term[d]
       /\ c.idx <= m.idx
       /\ log[d][c.idx] = term[d]
  /\ voter' = [voter EXCEPT ![d] = TRUE]
  /\ vote' = [vote EXCEPT ![d] = d]
  /\ UNCHANGED <<peerSet, term, log, role, candidacies, votes, appends, confirmed, commits, committed, elected,
                 meetingVars>>

Next ==
  \E d \in Directories :
    \/ Timeout(d)
    \/ GrantVote(d)
    \/ BecomeLeader(d)
    \/ Propose(d)
    \/ Follow(d)
    \/ Commit(d)
    \/ Accept(d)
    \/ Meet(d)
    \/ BecomeVoter(d)

Spec == Init /\ [][Next]_vars

-----------------------------------------------------------------------------
(* What is committed is in the log of every later leader. *)
CommittedSurvives ==
  \A d \in Directories : role[d] = "leader" =>
    \A c \in committed : c.term < term[d] => (Len(log[d]) >= c.idx /\ log[d][c.idx] = c.entry)

(* Only one directory of a ticket ever acknowledges an entry. *)
OneDirectoryOfTicket ==
  \A c, e \in confirmed : (c.from \in New /\ e.from \in New) => c.from = e.from

(* No term has two leaders. *)
OneLeaderInTerm ==
  \A e, f \in elected : e.term = f.term => e.who = f.who
=============================================================================

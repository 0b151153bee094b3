---------------------------- MODULE FollowerReads ----------------------------
(* Linearizable reads at a follower. The follower sends a numbered ReadIndex *)
(* request. The leader attaches it to a new log entry, and replies with the  *)
(* number and the entry's index once that entry commits. RaftMembership      *)
(* abstracts the numbers away: its barrier entry names the read.             *)
(*                                                                           *)
(* The leader keeps a request when the follower restarts, so a new process   *)
(* must not reuse its predecessor's numbers. The code starts at a random     *)
(* number; here the counter survives the restart.                            *)
(*                                                                           *)
(* The leader is stable. Links are FIFO, and a restart empties them.         *)
(*                                                                           *)
(* In the code: consensus/pysyncobj_engine/reads.py.                         *)
EXTENDS Naturals, Sequences, TLC

CONSTANTS MaxIndex, MaxReads

ASSUME Assert(MaxReads <= MaxIndex,
              "MaxReads: each read needs a log entry. Raise MaxIndex.")

VARIABLES
  \* @owner: server
  appended,     \* the index of the leader's last entry
  committed,    \* its commit index
  attached,     \* the requests that wait for an entry
  \* @owner: network
  toLeader,     \* request numbers
  toFollower,   \* commit indexes, each with the numbers that it answers
  \* @owner: follower
  number,       \* its last request number
  read          \* the current read

vars == <<appended, committed, attached, toLeader, toFollower, number, read>>

\* floor is a history variable: the commit index when the read began.
Idle == [state |-> "idle", floor |-> 0, index |-> 0]

Init ==
    /\ appended = 0 /\ committed = 0 /\ attached = {}
    /\ toLeader = <<>> /\ toFollower = <<>>
    /\ number = 0 /\ read = Idle

\* @actor: server
Write ==
    /\ appended < MaxIndex
    /\ appended' = appended + 1
    /\ UNCHANGED <<committed, attached, toLeader, toFollower, number, read>>

\* A client begins a read, and the follower sends ReadIndex.
\* @actor: environment
BeginRead ==
    /\ read = Idle /\ number < MaxReads
    /\ number' = number + 1
    /\ read' = [state |-> "asked", floor |-> committed, index |-> 0]
    /\ toLeader' = Append(toLeader, number')
    /\ UNCHANGED <<appended, committed, attached, toFollower>>

\* The leader receives ReadIndex.
\* @actor: server
Attach ==
    /\ toLeader # <<>> /\ appended < MaxIndex
    /\ appended' = appended + 1
    /\ toLeader' = Tail(toLeader)
    /\ attached' = attached \cup {[number |-> Head(toLeader), index |-> appended']}
    /\ UNCHANGED <<committed, toFollower, number, read>>

\* The leader commits an entry, and sends ReadIndexReply for its requests.
\* @actor: server
Commit ==
    /\ committed < appended
    /\ committed' = committed + 1
    /\ LET due == {a \in attached : a.index = committed'} IN
        /\ attached' = attached \ due
        /\ toFollower' = Append(toFollower, [index |-> committed', replies |-> {a.number : a \in due}])
    /\ UNCHANGED <<appended, toLeader, number, read>>

\* The follower applies an entry, and accepts a reply that has its number.
\* @actor: follower
Receive ==
    /\ toFollower # <<>>
    /\ toFollower' = Tail(toFollower)
    /\ read' = IF read.state = "asked" /\ number \in Head(toFollower).replies
               THEN [read EXCEPT !.state = "answered", !.index = Head(toFollower).index] ELSE read
    /\ UNCHANGED <<appended, committed, attached, toLeader, number>>

\* @actor: follower
EndRead ==
    /\ read.state = "answered"
    /\ read' = Idle
    /\ UNCHANGED <<appended, committed, attached, toLeader, toFollower, number>>

\* @actor: environment
Restart ==
    /\ read' = Idle /\ toLeader' = <<>> /\ toFollower' = <<>>
    /\ UNCHANGED number
    /\ UNCHANGED <<appended, committed, attached>>

Next == Write \/ BeginRead \/ Attach \/ Commit \/ Receive \/ EndRead \/ Restart

Spec == Init /\ [][Next]_vars

-----------------------------------------------------------------------------
\* A read sees every entry that was committed before it began.
LinearizableMembership == read.state = "answered" => read.index >= read.floor

TypeOK == committed \in 0..appended /\ appended \in 0..MaxIndex /\ number \in 0..MaxReads
=============================================================================

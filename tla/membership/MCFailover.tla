----------------------------- MODULE MCFailover -----------------------------
(* Membership is CP: three replicas, a write, a leader change and a read.    *)
(* Any message may be delayed or never arrive, which includes every          *)
(* partition. The deposed leader may still believe that it leads.            *)
(*                                                                           *)
(* To finish in seconds, this model of RaftMembership starts after the first *)
(* election, reads only after a write was acknowledged, and lets only        *)
(* leaders apply entries. Its config has no crashes and syncs immediately.   *)
(* The configs of MCRaftMembership lift these restrictions, but none of the  *)
(* exhaustive ones has three replicas, a write and a read.                   *)
EXTENDS MCRaftMembership

ASSUME Assert(MaxLog >= MaxTerm + Cardinality(Commands) + Cardinality(Reads),
              "MaxLog: each term, command and read needs a log entry. Raise MaxLog.")
ASSUME Assert("power" \notin Faults /\ MaxGen = 1,
              "Faults, MaxGen: for power losses and restores, use MCRaftMembership.")

\* First leads, all replicas have applied its first entry, and every command has been called.
ElectedInit ==
  LET first == <<Log!Entry(1, "epoch", "", 0)>>
      started == ApplyEntry(FirstState, first[1])
      All(x) == [r \in Replicas |-> x]
  IN /\ term = All(1) /\ vote = All(First) /\ meta = All([term |-> 1, vote |-> First])
     /\ role = [All("follower") EXCEPT ![First] = "leader"]
     /\ log = All(first) /\ synced = All(first) /\ applied = All(1) /\ state = All(started)
     /\ candidacies = {Log!Candidacy(1, First, <<>>)} /\ votes = {Log!Vote(1, r, First) : r \in Replicas}
     /\ appends = {Log!AppendMessage(1, First, first, 1)} /\ commits = {Log!CommitMessage(1, 1, first[1])}
     /\ confirmed = {Log!Confirmation(1, r, 1) : r \in Replicas \ {First}}
     /\ committed = first /\ states = <<started>>
     /\ requests = Commands /\ successes = {} /\ submissions = {} /\ readRequests = {} /\ readReplies = {}
     /\ base = FirstState /\ backup = NoBackup /\ reported = 1 /\ bound = [d \in Reads |-> NoBound] /\ past = {}

MCReadCall(d) == successes # {} /\ Raft!ReadCall(d)
MCApply(r) == role[r] = "leader" /\ Raft!Apply(r)

\* Must be reachable: the second leader answers a read with a write that the first one committed.
NeverReadAfterFailover == \A m \in readReplies :
  ~(/\ committed[2].kind = "command" /\ bound[m.what].idx = 2
    /\ committed[m.idx].kind = "barrier" /\ committed[m.idx].term = 2)
=============================================================================

----------------------------- MODULE LentHandoff -----------------------------
(* An agent and its clients together refine one host of ExclusiveHandoff,    *)
(* so SingleActivation holds for the clients of any number of agents.        *)
(*                                                                           *)
(* The mapping gives that host a live grant and a lease whenever the agent   *)
(* has them OR a client serves. Its reports, however, are those that the     *)
(* agent sends, and the leader waits only for the agent's lease. If a client *)
(* served after either, the pair would take a step that no host can take.    *)
(*                                                                           *)
(* The server is open: it has sent every table and grant that there could    *)
(* be, and has removed the host. Successive incarnations on one machine      *)
(* count as one host whose lease has lapsed between them.                    *)
EXTENDS MCLentLease

VARIABLES
  \* @owner: agent
  since,            \* the last table that moved the shard
  last,             \* the last grant; as in ExclusiveHandoff, one that has lapsed ends when the next lease starts
  \* @owner: network
  reports,          \* the releases and requests that the agent has sent
  \* @owner: environment
  isOver            \* whether the leader's wait for this host has run out

handoffVars == <<vars, since, last, reports, isOver>>

Versions == 1..(2 * MaxFence + 1)
Table(v) == [version |-> v, owner |-> <<1>>, since |-> <<v>>]
Grant(isLive) == <<[live |-> isLive, since |-> last.since, fence |-> last.fence]>>
IsServed == \E c \in Clients : Serves(c)

FromServer ==
    {[kind |-> "table", version |-> v, members |-> {1}, owner |-> <<1>>, since |-> <<v>>] : v \in Versions}
    \cup [kind : {"grant"}, slot : {1}, to : {1}, since : Versions, fence : 1..MaxFence, epoch : {1}]

Host == INSTANCE ExclusiveHandoff WITH
    Incarnations <- {1}, HostOf <- <<1>>, Slots <- {1}, FirstMembers <- {},
    version <- 1, members <- {}, issued <- {1}, tombs <- {1}, owner <- <<0>>, since <- <<1>>,
    pending <- <<{1}>>, fence <- <<0>>, proposed <- {}, epoch <- 1, heard <- <<1>>, process <- <<"running">>,
    table <- <<Table(since)>>,
    grant <- <<Grant(last.isLive \/ IsServed)>>,
    lease <- <<leaseLeft > 0 \/ IsServed>>,
    waited <- IF isOver THEN {1} ELSE {},
    over <- IF isOver THEN {1} ELSE {},
    msgs <- FromServer \cup reports

HandoffInit ==
    /\ Init
    /\ since = 1 /\ last = [isLive |-> FALSE, since |-> 0, fence |-> 0] /\ reports = {} /\ isOver = FALSE

\* The agent's host keeps these records beside each step of LentLease. They never hold a step back,
\* except that no lease starts after the leader's wait.
\* @actor: everybody
KeepRecords ==
    LET starts == leaseLeft = 0 /\ leaseLeft' > 0
        ends == starts \/ (IsHeld /\ ~IsHeld' /\ leaseLeft' > 0)
        moves == grant \in {"serving", "lapsed"} /\ grant' \in {"draining", "none"}
    IN
    /\ starts => ~isOver
    /\ since' = IF moves THEN since + 1 ELSE since
    /\ last' = IF token' > token THEN [isLive |-> TRUE, since |-> since, fence |-> token']
               ELSE IF ends THEN [last EXCEPT !.isLive = FALSE] ELSE last
    /\ reports' = IF ends \/ moves THEN reports \cup Host!Reports(1, Table(since'), Grant(last.isLive)') ELSE reports
    /\ UNCHANGED isOver

\* Leases!GoneImpliesLeaseExpired, which speaks of the agent's clock.
\* @actor: environment
WaitRunsOut ==
    /\ leaseLeft = 0 /\ ~isOver
    /\ isOver' = TRUE
    /\ UNCHANGED <<vars, since, last, reports>>

HandoffNext == (MCNext /\ KeepRecords) \/ WaitRunsOut

HandoffSpec == HandoffInit /\ [][HandoffNext]_handoffVars

-----------------------------------------------------------------------------
HostStep ==
    \/ Host!Install(1) \/ Host!Accept(1, 1) \/ Host!Release(1, 1)
    \/ Host!LeaseStarts(1) \/ Host!LeaseRunsOut(1) \/ Host!WaitRunsOut(1)

RefinesHost == [][HostStep]_(Host!vars)
=============================================================================

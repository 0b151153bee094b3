------------------------------ MODULE LentLease ------------------------------
(* An agent lends a shard to a service, which has a clock of its own. It     *)
(* releases the shard only when the service has confirmed that it stopped,   *)
(* or is provably dead, or when the last deadline has passed.                *)
(*                                                                           *)
(* Modelled: one shard, which leaves, returns, and lapses with the lease;    *)
(* its fences; polls and replies that are lost, late, repeated or reordered; *)
(* long polls; several clients, which may die or outlive the agent; clocks   *)
(* that drift and are read in whole units. A pause is a step not taken.      *)
(*                                                                           *)
(* The cluster is reduced to what ExclusiveHandoff guarantees to any host:   *)
(* no other host serves while this one holds a grant and a lease, and each   *)
(* grant has a higher token. LentHandoff checks that the agent and its       *)
(* clients together are such a host.                                         *)
(*                                                                           *)
(* Not modelled: routers, health reports, a client that gives its token to   *)
(* another process, and a descendant that relays another process's polls.    *)
(* Times count down, so time itself needs no bound.                          *)

\* Above an action, @code names its Python function, and @check what tests it.
\* To check the code against this module, after `make setup`:
\*     .venv/bin/python -m harness.traces --spec LentLease
\*     .venv/bin/python -m harness.simulation --agents
EXTENDS Integers, FiniteSets

CONSTANTS
  Clients,          \* positive numbers, one for each process that polls
  Descendants,      \* the clients that run under the agent's command
  Connections,      \* the agent holds at most one poll on each
  Unit,             \* parts per clock unit; readings are truncated to whole units
  Slow, Fast,       \* parts that a clock gains per instant of real time, at least and at most
  Lease,            \* units
  MaxAge,           \* a poll that is held for more units counts as held for this many
  MaxLate,          \* earlier polls that the network keeps
  MaxReplies, MaxFence, MaxLives

ASSUME Descendants \subseteq Clients /\ Slow \in Nat \ {0} /\ Fast >= Slow

VARIABLES
  \* @owner: agent
  agentPart,        \* the truncated part of its clock
  life,             \* rises when a session or the agent's process ends, which voids all tokens
  leaseLeft,        \* units until Leases!LeaseValid is false
  grant,            \* "none", "serving", "draining", "lapsed" (with the lease), "abandoned" (until the lease ends)
  token,            \* the fencing token of the last grant
  tenure,           \* the fence that the service gets: the first token since the shard came here
  client,           \* the client for which the agent is a member, or Nobody
  held,             \* per connection: the poll that awaits its reply, and the units since it arrived
  number,           \* of the last reply
  lent,             \* the first and last reply that offered this tenure, and the units until the last deadline
  \* @owner: service
  service,          \* per client: see NewService
  \* @owner: network
  polls,            \* those whose reply a client awaits, and some earlier ones
  replies,          \* that a client may still take
  open,             \* per connection: the client that still waits on it, or Nobody
  exited,           \* the kernel: descendants that are dead
  issued,           \* the cluster: the highest fencing token of the shard
  \* @owner: ghost
  served            \* the highest fence under which each client has served, and Elsewhere for other hosts

hostVars    == <<leaseLeft, grant, token, tenure>>
lenderVars  == <<life, client, held, number, lent>>
networkVars == <<polls, replies, open, exited, issued>>
vars        == <<agentPart, hostVars, lenderVars, service, networkVars, served>>

Nobody == 0
Elsewhere == 0
None == -1
NoPoll == [from |-> Nobody, seen |-> 0, holding |-> FALSE, age |-> 0]
AllClosed == [k \in Connections |-> Nobody]
NotLent == [first |-> 0, last |-> 0, left |-> 0]
NewService ==
    [part |-> 0,        \* the truncated part of its clock
     life |-> 0,        \* its token: the agent's life, 0 before the first reply,
     seen |-> 0,        \* and the number of the last reply that it took
     fence |-> 0,       \* 0 unless it holds the shard
     validLeft |-> 0,   \* units until it must stop serving
     waited |-> None]   \* units since it sent its last poll, until that is answered

Max(a, b) == IF a > b THEN a ELSE b
Min(a, b) == IF a < b THEN a ELSE b
Minus(a, b) == Max(0, a - b)

\* The agent's units as the slowest service would count them. One is lost because readings are truncated.
Shrink(units) == (Minus(units, 1) * Slow) \div Fast
LongestValid == Shrink(MaxAge + Lease)

\* The check that a service makes in each request.
MayServe(s) == s.fence # 0 /\ s.validLeft > 0
Serves(c) == MayServe(service[c])

\* For the cluster, the agent holds the shard until it releases it or its lease ends.
IsHeld == grant \in {"serving", "draining", "abandoned"}

Init ==
    /\ agentPart \in 0..Unit - 1
    /\ leaseLeft = 0 /\ grant = "none" /\ token = 0 /\ tenure = 0
    /\ life = 1 /\ client = Nobody /\ held = [k \in Connections |-> NoPoll] /\ number = 0 /\ lent = NotLent
    /\ service = [c \in Clients |-> NewService]
    /\ polls = {} /\ replies = {} /\ open = AllClosed /\ exited = {} /\ issued = 0
    /\ served = [c \in Clients \cup {Elsewhere} |-> 0]

-----------------------------------------------------------------------------
(* The agent as a host. These are steps of ExclusiveHandoff and Leases.      *)

\* The end of a tenure ends its loan.
Become(state, loan) ==
    /\ grant' = state
    /\ IF state \in {"none", "abandoned"}
       THEN token' = 0 /\ tenure' = 0 /\ lent' = NotLent
       ELSE UNCHANGED <<token, tenure>> /\ lent' = loan

\* The leader's reply extends the lease (Leases!RecvReply).
\* @actor: environment
Renew(left) ==
    /\ client # Nobody /\ grant # "abandoned"
    /\ left > leaseLeft
    /\ leaseLeft' = left
    /\ UNCHANGED <<agentPart, grant, token, tenure, lenderVars, service, networkVars, served>>

\* The shard is granted. After a lapse, that happens only if no other host has owned it, so the
\* service keeps its fence and its state.
\* @code: impl/callboard/core/hosts/lending.py::Lending.follow
\* @check: tla/check MCLentLease_Fences
\* @check: make properties ONLY=cluster (tests/properties/cluster/machine.py)
\* @actor: agent
Accept ==
    /\ client # Nobody /\ leaseLeft > 0 /\ issued < MaxFence
    /\ grant = "none" \/ (grant = "lapsed" /\ token = issued)
    /\ grant' = "serving"
    /\ issued' = issued + 1 /\ token' = issued + 1
    /\ tenure' = IF grant = "lapsed" THEN tenure ELSE issued + 1
    /\ UNCHANGED <<agentPart, leaseLeft, lenderVars, service, polls, replies, open, exited, served>>

\* A table moves the shard, or the agent begins to leave.
\* @code: impl/callboard/core/hosts/lending.py::Lending.follow
\* @check: tla/check MCLentLease
\* @check: make properties ONLY=cluster (tests/properties/cluster/machine.py)
\* @actor: agent
Withdraw ==
    /\ grant \in {"serving", "lapsed"}
    /\ Become(IF grant = "serving" THEN "draining" ELSE "none", lent)
    /\ UNCHANGED <<agentPart, leaseLeft, life, client, held, number, service, networkVars, served>>

\* The agent releases the shard. Another host may serve it immediately.
\* @code: impl/callboard/core/hosts/lending.py::Lending.list_free
\* @check: tla/check MCLentLease
\* @check: make properties ONLY=cluster (tests/properties/cluster/machine.py)
\* @actor: agent
Release ==
    /\ grant = "draining" /\ lent.left = 0
    /\ Become("none", lent)
    /\ UNCHANGED <<agentPart, leaseLeft, life, client, held, number, service, networkVars, served>>

GiveUp == Become(IF IsHeld THEN "abandoned" ELSE "none", lent)

\* The incarnation ends without a word to the cluster, as when a new cluster replaces it.
\* @code: impl/callboard/core/hosts/lending.py::Lending.follow
\* @check: tla/check MCLentLease_Restart
\* @check: make properties ONLY=cluster (tests/properties/cluster/machine.py)
\* @actor: agent
Abandon ==
    /\ grant \in {"serving", "draining", "lapsed"}
    /\ GiveUp
    /\ UNCHANGED <<agentPart, leaseLeft, life, client, held, number, service, networkVars, served>>

-----------------------------------------------------------------------------
(* The agent as a lender.                                                    *)

Reply(to, n, offer, fence, valid) ==
    [to |-> to, life |-> life, number |-> n, offer |-> offer, fence |-> fence, valid |-> valid]

\* A poll gets a new token and no shard. That is the only answer to a first poll, or to a void token.
\* @code: impl/callboard/agent/agent.py::Agent.lease
\* @check: tla/check MCLentLease_Restart
\* @check: make properties ONLY=cluster (tests/properties/cluster/machine.py)
\* @actor: agent
IssueToken(c) ==
    /\ \E p \in polls : p.from = c /\ p.isOpen /\ p.life # life
    /\ replies' = {r \in replies : r.to # c} \cup {Reply(c, 0, "nothing", 0, 0)}
    /\ UNCHANGED <<agentPart, hostVars, lenderVars, service, polls, open, exited, issued, served>>

\* A poll arrives, perhaps late or again. It returns the shard only if its sender had taken a reply
\* that no longer offered it: an earlier poll omits a shard that it has never heard of.
\* @code: impl/callboard/core/hosts/lending.py::Lending.record_poll
\* @check: tla/check MCLentLease
\* @check: make properties ONLY=cluster (tests/properties/cluster/machine.py)
\* @actor: agent
RecvPoll(p, k) ==
    /\ p.life = life
    /\ client \in {Nobody, p.from}
    /\ client' = p.from
    /\ lent' = IF p.seen > lent.last /\ ~p.holding THEN NotLent ELSE lent
    /\ held' = [held EXCEPT ![k] = IF number = MaxReplies THEN NoPoll
                                   ELSE [from |-> p.from, seen |-> p.seen, holding |-> p.holding, age |-> 0]]
    /\ open' = [open EXCEPT ![k] = IF p.isOpen /\ number < MaxReplies THEN p.from ELSE Nobody]
    /\ UNCHANGED <<agentPart, hostVars, life, number, service, polls, replies, exited, issued, served>>

\* A withdrawn shard may be extended while the service winds it down, but only if the service holds
\* this tenure. After an earlier one, its state is stale.
Offers(p) ==
    IF grant \in {"serving", "lapsed"} THEN {"serve"} \cup (IF client \in exited THEN {"nothing"} ELSE {})
    ELSE IF grant = "draining" /\ p.holding /\ lent.first \in 1..p.seen THEN {"release", "nothing"}
    ELSE {"nothing"}

\* After a lapse, the service keeps its state, but may not serve until the shard is granted again.
LongestLoan(offer) == IF offer = "nothing" \/ grant = "lapsed" THEN 0 ELSE leaseLeft

\* The service counts from when it sent the poll, which is before the poll arrived. So the time for
\* which the poll was held is valid too.
Validity(k, left) == IF left = 0 THEN 0 ELSE Shrink(held[k].age + left)

\* The agent lends the shard for the next `left` units of its own clock, and `valid` of the service's.
\* @code: impl/callboard/core/hosts/lending.py::Lending.lend
\* @check: tla/check MCLentLease_Drift
\* @check: make properties ONLY=cluster (tests/properties/cluster/machine.py)
\* @actor: agent
SendReply(k, offer, left, valid) ==
    LET p == held[k]
        first == IF lent.first = 0 THEN number + 1 ELSE lent.first
    IN
    /\ p # NoPoll /\ number < MaxReplies
    /\ offer \in Offers(p)
    /\ left <= LongestLoan(offer) /\ valid <= Validity(k, left)
    /\ number' = number + 1
    /\ lent' = CASE offer = "serve" -> [first |-> first, last |-> number + 1, left |-> Max(lent.left, left)]
                 [] offer = "release" -> [lent EXCEPT !.left = Max(@, left)]
                 [] offer = "nothing" -> lent
    /\ held' = [held EXCEPT ![k] = NoPoll]
    /\ replies' = IF open[k] # Nobody
                  THEN replies \cup {Reply(p.from, number + 1, offer, IF offer = "serve" THEN tenure ELSE 0, valid)}
                  ELSE replies
    /\ open' = [open EXCEPT ![k] = Nobody]
    /\ UNCHANGED <<agentPart, hostVars, life, client, service, polls, exited, issued, served>>

\* The command and all its descendants are dead. That says nothing about a client elsewhere, such as
\* one in a container that the command has started.
\* @code: impl/callboard/core/hosts/lending.py::Lending.void
\* @check: tla/check MCLentLease_TwoClients
\* @check: make properties ONLY=cluster (tests/properties/cluster/machine.py)
\* @actor: agent
ObserveDeath ==
    /\ client \in exited
    /\ lent' = NotLent
    /\ UNCHANGED <<agentPart, hostVars, life, client, held, number, service, networkVars, served>>

ForgetClient ==
    /\ life < MaxLives /\ life' = life + 1
    /\ client' = Nobody /\ number' = 0 /\ held' = [k \in Connections |-> NoPoll] /\ open' = AllClosed

\* The agent has left the cluster, and may join it again for another client.
\* @code: impl/callboard/agent/agent.py::Agent._run
\* @check: tla/check MCLentLease_Takeover
\* @check: make properties ONLY=cluster (tests/properties/cluster/machine.py)
\* @actor: agent
EndSession ==
    /\ client # Nobody /\ grant \in {"none", "abandoned"}
    /\ ForgetClient
    /\ UNCHANGED <<agentPart, hostVars, lent, service, polls, replies, exited, issued, served>>

-----------------------------------------------------------------------------
(* A client.                                                                 *)

\* The client stops waiting, and ignores all replies to the polls that it has sent. Those may still arrive.
HangUp(c, new) ==
    LET all == {IF p.from = c THEN [p EXCEPT !.isOpen = FALSE] ELSE p : p \in polls} \cup new
        late == {p \in all : ~p.isOpen}
    IN
    /\ polls' \in IF Cardinality(late) > MaxLate THEN {all \ {p} : p \in late} ELSE {all}
    /\ replies' = {r \in replies : r.to # c}
    /\ open' = [k \in Connections |-> IF open[k] = c THEN Nobody ELSE open[k]]

\* The client reads its clock, and polls.
\* @code: harness/simulation/environment/services.py::ServiceProcess.build_poll
\* @check: tla/check MCLentLease
\* @check: make properties ONLY=cluster (tests/properties/cluster/machine.py)
\* @actor: service c
SendPoll(c) ==
    LET s == service[c] IN
    /\ c \notin exited
    /\ service' = [service EXCEPT ![c].waited = 0]
    /\ HangUp(c, {[from |-> c, life |-> s.life, seen |-> s.seen, holding |-> s.fence # 0, isOpen |-> TRUE]})
    /\ UNCHANGED <<agentPart, hostVars, lenderVars, exited, issued, served>>

\* The client takes one reply to its last poll. It does not compare the fence of a shard that it winds down.
\* @code: harness/simulation/environment/services.py::ServiceProcess.take
\* @check: tla/check MCLentLease
\* @check: make properties ONLY=cluster (tests/properties/cluster/machine.py)
\* @actor: service c
RecvReply(c, r) ==
    LET s == service[c]
        fence == IF r.offer = "release" THEN s.fence ELSE r.fence
        next == [s EXCEPT !.life = r.life, !.seen = r.number, !.fence = fence, !.waited = None,
                          !.validLeft = IF fence = 0 THEN 0 ELSE Minus(r.valid, s.waited)]
    IN
    /\ r.to = c
    /\ service' = [service EXCEPT ![c] = next]
    /\ HangUp(c, {})
    /\ served' = IF MayServe(next) THEN [served EXCEPT ![c] = Max(@, fence)] ELSE served
    /\ UNCHANGED <<agentPart, hostVars, lenderVars, exited, issued>>

\* The client has finished with the shard.
\* @code: harness/simulation/environment/services.py::ServiceProcess.drop_finished
\* @check: tla/check MCLentLease
\* @check: make properties ONLY=cluster (tests/properties/cluster/machine.py)
\* @actor: service c
Drop(c) ==
    /\ service[c].fence # 0
    /\ service' = [service EXCEPT ![c].fence = 0, ![c].validLeft = 0]
    /\ UNCHANGED <<agentPart, hostVars, lenderVars, networkVars, served>>

-----------------------------------------------------------------------------
(* Time, crashes and other hosts.                                            *)

\* The agent's clock gains `gain` parts, and that of each client c gains gains[c].
\* @actor: environment
Tick(gain, gains) ==
    LET units == (agentPart + gain) \div Unit
        Advance(s, parts) ==
            [s EXCEPT !.part = parts % Unit, !.validLeft = Minus(@, parts \div Unit),
                      !.waited = IF @ = None THEN None ELSE Min(LongestValid, @ + (parts \div Unit))]
    IN
    /\ agentPart' = (agentPart + gain) % Unit
    /\ leaseLeft' = Minus(leaseLeft, units)
    /\ Become(IF leaseLeft' > 0 THEN grant ELSE IF grant \in {"serving", "lapsed"} THEN "lapsed" ELSE "none",
              [lent EXCEPT !.left = Minus(@, units)])
    /\ held' = [k \in Connections |-> IF held[k] = NoPoll THEN NoPoll
                                      ELSE [held[k] EXCEPT !.age = Min(MaxAge, @ + units)]]
    /\ service' = [c \in Clients |-> Advance(service[c], service[c].part + gains[c])]
    /\ UNCHANGED <<life, client, number, networkVars, served>>

\* A descendant dies. The death of another client is a pause that never ends.
\* @actor: environment
Die(c) ==
    /\ c \in Descendants \ exited
    /\ exited' = exited \cup {c}
    /\ service' = [service EXCEPT ![c] = NewService]
    /\ HangUp(c, {})
    /\ UNCHANGED <<agentPart, hostVars, lenderVars, issued, served>>

\* The agent dies and starts again, while its clients live on. Nobody may report that death, as
\* EarlyFailover does for other hosts: the cluster waits for the lease.
\* @actor: environment
Restart ==
    /\ GiveUp /\ ForgetClient
    /\ UNCHANGED <<agentPart, leaseLeft, service, polls, replies, exited, issued, served>>

\* Another host serves the shard for a while.
\* @actor: environment
ServeElsewhere ==
    /\ ~IsHeld /\ issued < MaxFence
    /\ issued' = issued + 1
    /\ served' = [served EXCEPT ![Elsewhere] = issued + 1]
    /\ UNCHANGED <<agentPart, hostVars, lenderVars, service, polls, replies, open, exited>>

-----------------------------------------------------------------------------
Next ==
    \/ \E left \in 1..Lease : Renew(left)
    \/ Accept \/ Withdraw \/ Release \/ Abandon \/ ObserveDeath \/ EndSession
    \/ \E p \in polls, k \in Connections : RecvPoll(p, k)
    \/ \E k \in Connections, offer \in {"serve", "release", "nothing"}, left \in 0..Lease, valid \in 0..LongestValid :
           SendReply(k, offer, left, valid)
    \/ \E c \in Clients : IssueToken(c) \/ SendPoll(c) \/ Drop(c) \/ Die(c)
    \/ \E c \in Clients, r \in replies : RecvReply(c, r)
    \/ \E gain \in Slow..Fast, gains \in [Clients -> Slow..Fast] : Tick(gain, gains)
    \/ Restart \/ ServeElsewhere

Spec == Init /\ [][Next]_vars

-----------------------------------------------------------------------------
(* Properties. *)

\* A client serves only while the cluster counts the shard as held: before its release, and inside the lease.
ServesUnderGrant == \A c \in Clients : Serves(c) => IsHeld /\ leaseLeft > 0

\* Two clients of one agent never serve at the same time.
OneServiceServes == \A c, d \in Clients : Serves(c) /\ Serves(d) => c = d

\* A client serves only under a fence above all those under which any other process has served.
FencesRise == \A c \in Clients : Serves(c) => \A other \in DOMAIN served \ {c} : served[other] < service[c].fence
=============================================================================

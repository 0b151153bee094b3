--------------------------- MODULE ClusterIdentity ---------------------------
(* An address does not identify a process: after a crash, a host or replica  *)
(* of another cluster may get it.  This module follows one caller (a host or *)
(* a router) while addresses change hands arbitrarily.                       *)
(*                                                                           *)
(* A call names its cluster and host, and any other host rejects it.  The    *)
(* caller changes its cluster only when a majority of its configured         *)
(* addresses name the same new one, and it drops its routes when it does.    *)
(*                                                                           *)
(* An address may have several backends, as a load balancer or a name with   *)
(* several records does.  One stale backend then answers for the address, so *)
(* a caller with fewer than three addresses never changes its cluster.  A    *)
(* longer list must name each replica separately.                            *)
(*                                                                           *)
(* In the code: core/hosts/replicas.py, host/serving/service.py.                     *)
EXTENDS Naturals, FiniteSets, TLC

CONSTANTS
  Clusters,     \* numbers from 1; the caller begins in cluster 1
  Names,        \* of hosts; all clusters use the same ones
  Configured,   \* replica addresses in the caller's settings
  Redirected,   \* replica addresses that it has learned from a redirect
  Backends      \* the replicas' own addresses; any other address leads to all of them

ASSUME Assert(Configured \cap Redirected = {},
              "Configured: a configured address does not count as a redirect. Give Redirected another number.")
ASSUME Assert(Cardinality(Configured) < 3 \/ Configured \subseteq Backends,
              "Configured: three or more addresses must name each replica separately. Add them to Backends.")
ASSUME Assert(Configured \cup Redirected \subseteq Backends => Backends = Configured \cup Redirected,
              "Backends: no address leads to one of them. Add it to Configured or Redirected.")

VARIABLES
  \* @owner: host
  cluster,      \* the caller's
  named,        \* address: the other cluster that responded there, 0 if none
  routes,       \* hosts in its table and hints
  \* @owner: network
  stale,        \* the backends at which another cluster has ever responded
  executed      \* the last call that ran: its caller's cluster, its target, and where it ran

vars == <<cluster, named, routes, stale, executed>>

Addresses == Configured \cup Redirected
BackendsOf(a) == IF a \in Backends THEN {a} ELSE Backends
Hosts == [cluster : Clusters, name : Names]
NoAnswers == [a \in Addresses |-> 0]
IsMajority(addresses) == 2 * Cardinality(addresses \cap Configured) > Cardinality(Configured)

Init == cluster = 1 /\ named = NoAnswers /\ routes = {} /\ stale = {} /\ executed = {}

\* A replica of the caller's cluster sends a table.
\* @actor: host
Install(n) ==
    /\ routes' = {[cluster |-> cluster, name |-> n]}
    /\ named' = NoAnswers
    /\ UNCHANGED <<cluster, stale, executed>>

\* A replica of another cluster rejects the caller, and names its own.
\* @actor: host
Mismatch(a, c) ==
    /\ c # cluster
    /\ named' = [named EXCEPT ![a] = c]
    /\ \E b \in BackendsOf(a) : stale' = stale \cup {b}
    /\ UNCHANGED <<cluster, routes, executed>>

\* @actor: host
Adopt(c) ==
    /\ Cardinality(Configured) >= 3
    /\ IsMajority({a \in Addresses : named[a] = c})
    /\ cluster' = c /\ named' = NoAnswers /\ routes' = {}
    /\ UNCHANGED <<stale, executed>>

\* Any host may listen at the target's address.
\* @actor: host
Call(reached) ==
    \E target \in routes :
        /\ reached.cluster = cluster
        /\ reached.name = target.name
        /\ executed' = {[caller |-> cluster, target |-> target, at |-> reached]}
        /\ UNCHANGED <<cluster, named, routes, stale>>

Next ==
    \/ \E n \in Names : Install(n)
    \/ \E c \in Clusters : Adopt(c) \/ \E a \in Addresses : Mismatch(a, c)
    \/ \E h \in Hosts : Call(h)

Spec == Init /\ [][Next]_vars

-----------------------------------------------------------------------------
\* A call runs only on the host that it was meant for, in its caller's cluster.
CallsStayInCluster == \A call \in executed : call.at = call.target /\ call.at.cluster = call.caller

\* Neither a redirect nor a minority of reused addresses moves a caller to another cluster.
AdoptsFromConfigured == [][cluster' # cluster => IsMajority({a \in Configured : named[a] = cluster'})]_vars

\* One stale backend never moves a caller to another cluster.
ToleratesStaleBackend == Cardinality(stale) <= 1 => cluster = 1

TypeOK == cluster \in Clusters /\ named \in [Addresses -> Clusters \cup {0}] /\ routes \subseteq Hosts
=============================================================================

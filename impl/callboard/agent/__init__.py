"""`callboard agent`: a host that runs no actors, and lends its shards to one local service in any language.

`contract` defines the messages, and `http` serves them. `agent` decides which process is the service, `session` keeps a
membership for that process, and `callboard.core.hosts.lending` has the rule that makes lending safe.
"""

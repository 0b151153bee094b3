"""The conformance suite for hosts in any language. See "Testing a host" in spec/protocol.md.

cases        one script for each rule
trial        runs one case: starts the program, calls its actors, and gives the verdict
leader       the scripted replicas
safety       the invariants that every report and result must satisfy
reaper       signals and kills the program's processes
python_host  the program for callboard's own host
"""

"""The part of the suite that breaks a sharded service in any language: `make faults SERVICE=`."""

"""Measures how long shards are unserved when they move, with callboard and with the careful recipe on etcd."""

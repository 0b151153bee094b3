"""The `etcd` engine, which stores the log in an existing etcd cluster."""

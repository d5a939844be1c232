//! The read-only page of a cluster, and its web server.

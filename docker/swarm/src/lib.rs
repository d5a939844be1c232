//! Swarm's objects as netd's, and back.

//! Reads stack files as `docker stack` does.

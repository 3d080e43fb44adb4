//! Runs compose projects on one host, and migrates from Docker.

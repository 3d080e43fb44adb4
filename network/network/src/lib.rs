//! Bridges, overlays, addresses, the firewall and DNS for containers.

//! Service specs, the rows of the replicated table, and the address plan.

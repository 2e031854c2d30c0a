"""The pdb that `peer-runtime debug` reaches. A worker imports it only if RUNTIME_PDB is set."""

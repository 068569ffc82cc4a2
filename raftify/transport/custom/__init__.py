"""The calls of RaftService over a function of the program, instead of gRPC."""

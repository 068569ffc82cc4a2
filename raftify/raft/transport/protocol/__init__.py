"""The unary RPCs, the handshake and the authorization. The simulation uses them, too."""

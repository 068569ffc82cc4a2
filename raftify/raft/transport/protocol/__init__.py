"""The table of RPCs, the handshake and the authorization. The simulation uses them, too."""

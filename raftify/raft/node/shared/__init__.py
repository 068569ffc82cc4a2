"""The state, the context, the queue and the tickers that every part of a node may use."""

"""When turns run: for events, for the time, and further apart where processors are short."""

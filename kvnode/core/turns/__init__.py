"""Prepares a turn: chooses the records to fetch, and defers the events that do not fit."""

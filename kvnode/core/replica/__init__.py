"""The replica role: the records that this node stores, and their clocks, trees and indexes."""

"""The replica role: this node's records, with their node clocks, hash trees and indexes."""

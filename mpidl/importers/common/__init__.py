"""What the importers share: labels, joins, selections, alignment of grids, and images."""

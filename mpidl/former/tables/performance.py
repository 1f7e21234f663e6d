"""Deprecated names in mpidl.performance."""

from mpidl.former.rows import Call, Names, renamed_in_third

NAMES: dict[str, Names] = {
    "mpidl.performance.split": renamed_in_third(
        Job="DividedTraining", Way="MeshPlan", compare_ways="compare_meshes", plan_way="plan_mesh"
    ),
}
CALLS: dict[str, Call] = {}

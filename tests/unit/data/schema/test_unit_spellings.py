"""Two strings name the same unit only if every value means the same in both."""

import subprocess
import sys

import pytest

from mpidl.data.schema.unit_spellings import is_same_unit

pytestmark = pytest.mark.ci

SPELLINGS = [
    ["m/s", "m s-1", "m s**-1", "m s^-1", "m.s-1", "m·s⁻¹", "meters / second", "m*s**-1"],
    ["km/h", "km h-1", "kph"],
    ["°C", "degC", "deg C", "degrees_C", "degree_Celsius", "Celsius", "℃", "ºC"],
    ["K", "kelvin", "Kelvin", "degK"],
    ["°F", "degF"],
    ["hPa", "mbar", "millibars"],
    ["Mbar"],
    ["mW", "milliwatt"],
    ["MW", "megawatts"],
    ["W/m2", "W m-2", "W/m²", "W/(m*m)"],
    ["µg/m³", "ug m-3", "μg/m3"],
    ["1", "1.0", "dimensionless"],
    ["kg kg-1", "kg/kg", "g/g", "kg kg**-1"],
    ["mol mol-1", "mol/mol"],
    ["m3/m3", "m3 m-3", "L/L", "cm3/mL"],
    ["m/m"],
    ["Pa/Pa"],
    ["g/kg", "mg/g", "1e-3 kg/kg"],
    ["mg/kg"],
    ["umol/mol", "µmol mol-1"],
    ["1e-3", "0.001", ".001", "10^-3", "10-3", "1E-03"],
    ["ppm", "ppmv", "1e-6"],
    ["ppb", "ppbv", "1e-9"],
    ["%", "percent", "0.01"],
    ["J/kg", "m**2 s**-2", "Gy"],
    ["Sv", "sievert", "1000 mSv"],
    ["Pa", "N/m2", "kg/(m s2)", "kg/m/s2"],
    ["rad s-1", "radians per second"],
    ["sr"],
    ["rad"],
    ["degrees", "deg", "°"],
    ["degrees_north", "degree_north", "degree_N", "degrees_N", "degreeN", "degreesN", "°N"],
    ["degrees_east", "degree_east", "degree_E", "degreesE"],
    ["K/s", "degC s-1"],
    ["dB"],
    ["1/s", "s-1", "Hz"],
    ["psu", "PSU"],
    ["psu m/s", "PSU m s-1"],
    ["9**9**9"],
    ["m**9**9**9"],
    ["((h**9)**9)**9"],
    ["m/"],
    ["(0 - 1)"],
]


def test_only_spellings_of_one_unit_are_equal():
    units = [(unit, number) for number, group in enumerate(SPELLINGS) for unit in group]
    wrong = [(a, b) for a, n in units for b, m in units if is_same_unit(a, b) != (n == m)]
    assert not wrong


def test_equal_and_absent_units_need_no_library():
    code = (
        "import sys; from mpidl.data.schema.unit_spellings import is_same_unit as same; "
        "assert same('m  s-1', 'm s-1') and same('', 'K') and 'pint' not in sys.modules"
    )
    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == 0

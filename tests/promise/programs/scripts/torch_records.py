"""Records with titles, comments, totals, repeated headers, several ids, or no header."""

from _common import report
from _records import predict

TABLE = "text,stars\ngood one,5\nbad,1\nso so,3\n"
NUMBERED = "id,text\n1,good one\n2,bad\n3,so so\n"
report(
    titled=predict("Length", "a.csv", f"Survey\n\n{TABLE}Total,9\n"),
    averaged=predict("Length", "a.csv", f"{TABLE}Total,9\nAverage,3\n"),
    joined=predict("Length", "a.csv", f"# an export\n{TABLE}{TABLE}\nSource: our survey\n"),
    numbered=predict("Length", "a.csv", f"{NUMBERED}# checked, twice\n4,fine\nTotal,4\n"),
    numbers=predict("Sum", "a.csv", "0.5,1.5\n2.5,3.5\n4.5,5.5\n"),
    integers=predict("Sum", "a.csv", "0,1,2\n2,0,1\n1,1,0\n"),
    ids=predict("Length", "a.jsonl", '{"doc_id": "x", "text": "ab", "id": 7, "user_id": 3}\n'),
)

#!/bin/bash
# From raw data to a served model, with encryption, roles and an audit log. In this folder, run
#     bash pipeline.sh [STRATEGY]      or      sbatch pipeline.sh [STRATEGY]
#SBATCH --job-name=pipeline --nodes=2 --ntasks=3 --time=10
set -euo pipefail
strategy=${1:-parameter_server} # or gossip, async_gossip, one_sided_server
ranks=(mpirun -n "${SLURM_NTASKS:-3}" --oversubscribe --bind-to none)
export OMP_NUM_THREADS=1
umask 077
mkdir work # fails rather than overwrite the keys of an earlier run
cd work

echo "== Create the keys and the roles"
export MPIDL_KEYS=$PWD/keys MPIDL_SITE=$PWD/site MPIDL_PASSPHRASE_FILE=$PWD/passphrase
head -c 24 /dev/urandom | base64 >passphrase # a real passphrase is not kept beside its keys
mpidl keys init lab
mpidl keys issue --person ada --submit
mpidl keys issue --job digits --by ada
mpidl keys issue --service server --host localhost --tokens --no-passphrase
mpidl keys token clinic --by server --audience server --role client --out clinic.token
mpidl keys token guest --by server --audience server --role client --out guest.token
cp ../settings/policy.toml site/
mpidl policy sign site/policy.toml
unset MPIDL_PASSPHRASE_FILE # Ada's key stays locked: all further commands act as her job
export MPIDL_SECURITY=$PWD/../settings/security.toml MPIDL_JOB_CERTIFICATE=digits

echo "== 1. Shard, encrypt and sign the data"
python ../make_data.py
"${ranks[@]}" mpidl shard digits.npz --split 0.8,0.2 --out data --seal-for ada --seal-for digits
mpidl sign data --splits

echo "== 2. Copy the shards to the nodes, and 3. train with $strategy"
"${ranks[@]}" mpidl train ../settings/run.toml \
    --set stage.folder="${TMPDIR:-/tmp}" --set sync.strategy="$strategy"

echo "== 4. Predict over the ranks, and serve by gRPC"
"${ranks[@]}" mpidl predict runs/digits new.npy --out predictions.npz --plaintext
"${ranks[@]}" mpidl serve runs/digits --identity server --http-port 0 --grpc-port 0 &>serve.log &
server=$!
trap 'cat serve.log; kill $server' EXIT
mpidl query runs/digits --input new.npy --token clinic.token --output rest.npz --wait 120
python ../client.py

echo "== 5. Refuse a client, verify the audit log, and trace the predictions"
# The guest's token is valid, but the policy grants it nothing.
if mpidl query runs/digits --input new.npy --token guest.token; then exit 1; fi
trap - EXIT
kill -USR1 $server # the server finishes its requests, and signs the end of its log
wait $server || [ $? = 75 ] # 75 is the status after a stop signal
mpidl audit verify
mpidl audit show --only action=access.denied
mpidl audit trace predictions.npz

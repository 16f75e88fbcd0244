"""MultiWorkerMirroredStrategy finds its cluster in TF_CONFIG. Rank 0 saves the weights every 10 steps."""

import json
import os
from pathlib import Path

import tensorflow as tf
from fault_injection import kill_if_requested

strategy = tf.distribute.MultiWorkerMirroredStrategy()
rank = strategy.cluster_resolver.task_id
with strategy.scope():
    weights = tf.Variable(tf.zeros([4]))
checkpoint = Path(os.environ["CHECKPOINT"])
first = 0
if checkpoint.exists():
    first, values = json.loads(checkpoint.read_text())
    weights.assign(values)


@tf.function
def train_step(step):
    def replica_step():
        x = tf.random.stateless_normal([8, 4], [step, rank])
        with tf.GradientTape() as tape:
            loss = tf.reduce_mean((tf.linalg.matvec(x, weights) - tf.reduce_sum(x, 1)) ** 2)
        return tape.gradient(loss, weights)

    weights.assign_sub(0.01 * strategy.reduce("MEAN", strategy.run(replica_step), axis=None))


for step in range(first, 40):
    train_step(tf.constant(step))
    kill_if_requested()
    if step % 10 == 9 and rank == 0:
        checkpoint.write_text(json.dumps([step + 1, weights.numpy().tolist()]))
result = {"first_step": first, "replicas": strategy.num_replicas_in_sync, "weights": weights.numpy().tolist()}
os.write(1, f"RESULT {json.dumps(result)}\n".encode())

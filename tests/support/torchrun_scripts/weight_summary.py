"""The result line by which the weights under two launchers are compared."""
import hashlib

def result(net):
    raw = b"".join(t.detach().contiguous().numpy().tobytes() for t in net.state_dict().values())
    total = sum(p.detach().double().abs().sum().item() for p in net.parameters())
    return f"RESULT {hashlib.sha256(raw).hexdigest()[:16]} {total:.8f}"

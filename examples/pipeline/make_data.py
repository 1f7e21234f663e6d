"""Export scikit-learn's handwritten digits (Alpaydin and Kaynak, 1998), and keep 100 to predict."""

import numpy as np
from sklearn.datasets import load_digits

pixels, labels = load_digits(return_X_y=True)
images = np.asarray(pixels, np.float32).reshape(-1, 8, 8)
np.savez("digits.npz", image=images[100:], label=labels[100:])
np.save("new.npy", images[:100])

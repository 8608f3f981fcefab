# Fills OUT with the three libraries that give a machine without GPUs eight simulated ones:
#
#   make LIBTORCH=.../torch DOUBLE=.../libnccl_double.so OUT=...
#   LD_LIBRARY_PATH=$OUT elastic run ...

.PHONY: links
.DELETE_ON_ERROR:

# -ltorch would load the real libtorch_cuda.so.
$(OUT)/libtorch_cuda.so: $(wildcard *.cpp *.h) Makefile $(LIBTORCH)/lib/libtorch_cpu.so | links
	$(CXX) -std=c++17 -O1 -Wall -shared -fPIC -fvisibility=hidden -isystem $(LIBTORCH)/include \
		standin.cpp -o $@.partial -L$(OUT) -L$(LIBTORCH)/lib -l:libcuda.so.1 -ltorch_cpu -lc10
	mv $@.partial $@

# Both names lead to one file, so the loader maps it once.
links:
	@mkdir -p $(OUT)
	@for name in libcuda.so.1 libnccl.so.2; do \
		[ $(OUT)/$$name -ef $(DOUBLE) ] || ln -sf $(DOUBLE) $(OUT)/$$name; \
	done

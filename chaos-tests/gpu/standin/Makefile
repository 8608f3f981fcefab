# Fills OUT with the three libraries that give a machine without GPUs eight simulated ones:
#
#   make LIBTORCH=.../torch DOUBLE=.../libnccl_double.so OUT=...
#   LD_LIBRARY_PATH=$OUT elastic run ...

.PHONY: links always
.DELETE_ON_ERROR:

# -ltorch would load the real libtorch_cuda.so.
$(OUT)/libtorch_cuda.so: $(OUT)/standin.o | links
	$(CXX) -shared $< -o $@.partial -L$(OUT) -L$(LIBTORCH)/lib -l:libcuda.so.1 -ltorch_cpu -lc10
	mv $@.partial $@

$(OUT)/standin.o: $(OUT)/sources $(LIBTORCH)/lib/libtorch_cpu.so
	$(CXX) -std=c++17 -O1 -Wall -fPIC -fvisibility=hidden -DAT_PER_OPERATOR_HEADERS \
		-isystem $(LIBTORCH)/include -c standin.cpp -o $@

# Changes with the contents of the sources, and not with the timestamps of a new checkout.
$(OUT)/sources: always
	@mkdir -p $(OUT)
	@sum=$$(cat $(sort $(wildcard *.cpp *.h)) Makefile | sha256sum); \
		echo "$$sum" | cmp -s - $@ || echo "$$sum" >$@

# Both names lead to one file, so the loader maps it once.
links:
	@mkdir -p $(OUT)
	@for name in libcuda.so.1 libnccl.so.2; do \
		[ $(OUT)/$$name -ef $(DOUBLE) ] || ln -sf $(DOUBLE) $(OUT)/$$name; \
	done

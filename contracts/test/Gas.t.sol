// SPDX-License-Identifier: Apache-2.0
pragma solidity ^0.8.28;

import {Terms} from "../libraries/JobTerms.sol";
import {LeaseId, RoundRecord} from "../libraries/RoundRecords.sol";
import {Fixture} from "./Fixture.sol";
import {PoolFixture} from "./PoolFixture.sol";
import {Vm} from "./Vm.sol";

/// @notice Measures whole transactions: 21,000, the calldata and the call, without any refund. All that comes before
/// is done in `setUp`, so the storage is as cold as on a chain. Each figure may differ from tests/vectors/gas.json by
/// one percent. `make gas` writes that file again.
abstract contract Gas is Fixture {
    uint256 internal constant RECORD_GAS_LIMIT = 250_000;

    LeaseId internal lease;
    bytes internal prepared;

    /// @dev The verifiers are new accounts with hot keys, and all three must sign. That is the most expensive case.
    function setUp() public virtual override {
        super.setUp();
        verifiers = admit(makeSigners(300, 3));
        jobId = post(smallTerms());
        lease = claim(WORKER, 0);
        address[] memory hotKeys = makeSigners(400, 3);
        for (uint256 i = 0; i < 3; ++i) {
            setHotKey(verifiers[i], hotKeys[i], 0);
            privateKeys[verifiers[i]] = privateKeys[hotKeys[i]];
        }
    }

    function smallTerms() internal view returns (Terms memory terms) {
        terms = defaultTerms();
        terms.stages = 1;
        terms.replicas = 1;
        terms.threshold = 3;
        terms.startFee = 400;
        terms.storageFee = 777;
    }

    function encodeRecord(bool last) internal view returns (bytes memory) {
        RoundRecord memory record = payRecord(lease, last ? 1 : 10);
        record.roster = new LeaseId[](1);
        record.roster[0] = lease;
        record.cursors = new uint32[](1);
        record.cursors[0] = 10;
        record.last = last;
        if (last) record.dropped = record.faulty = record.roster;
        bytes[] memory signatures = signRecord(record);
        signatures[1] = sign(verifiers[1], market.recordDigest(record));
        return abi.encodeCall(market.closeRound, (record, signatures));
    }

    function measure(address target, bytes memory data, string memory name) internal returns (uint256 used) {
        (bool succeeded, ) = target.call(data);
        Vm.CallGas memory cost = vm.lastCallGas();
        assertTrue(succeeded, name);
        used = 21_000 + cost.used;
        for (uint256 i = 0; i < data.length; ++i) used += data[i] == 0 ? 4 : 16;
        vm.snapshotValue("transactions", name, used);
        uint256 known = vm.parseJsonUint(vm.readFile("tests/vectors/gas.json"), string.concat("$['", name, "']"));
        if (100 * (used > known ? used - known : known - used) > known) revert NotEqual(name, used, known);
    }
}

contract GasOfJobsTest is Gas {
    /// @dev The tests' chain has no limits on code size. These are the limits of EIP-170 and EIP-3860.
    function test_TheCodeFitsOnARealChain() public view {
        assertTrue(address(market).code.length <= 24_576, "the market's code");
        uint256 arguments = abi.encode(defaultConfig()).length;
        assertTrue(vm.getCode("contracts/Court.sol:Court").length + arguments <= 49_152, "the code of the deployment");
    }

    function test_PostJob() public {
        vm.prank(SUBMITTER);
        measure(address(market), abi.encodeCall(market.postJob, (smallTerms(), "salt")), "post a job");
    }
}

contract GasOfAClaimTest is Gas {
    function setUp() public override {
        super.setUp();
        jobId = post(smallTerms());
    }

    function test_Claim() public {
        vm.prank(RIVAL);
        measure(address(market), abi.encodeCall(market.claimSlot, (jobId, 0, RIVAL)), "claim a slot");
    }
}

contract GasOfTheFirstRecordTest is Gas {
    bytes private _withDropAndLast;

    function setUp() public override {
        super.setUp();
        prepared = encodeRecord(false);
        _withDropAndLast = encodeRecord(true);
    }

    function test_FirstRecord() public {
        assertTrue(measure(address(market), prepared, "first record") <= RECORD_GAS_LIMIT, "within the limit");
    }

    function test_FirstRecordWithADropAndLast() public {
        uint256 used = measure(address(market), _withDropAndLast, "first record, with a drop and last");
        assertTrue(used <= RECORD_GAS_LIMIT, "within the limit");
    }
}

contract GasOfALaterRecordTest is Gas {
    function setUp() public override {
        super.setUp();
        (bool succeeded, ) = address(market).call(encodeRecord(false));
        assertTrue(succeeded, "first record");
        withdraw(WORKER);
        withdraw(COORDINATOR);
        for (uint256 i = 0; i < 3; ++i) withdraw(verifiers[i]);
        prepared = encodeRecord(false);
    }

    function test_LaterRecord() public {
        assertTrue(measure(address(market), prepared, "later record") <= RECORD_GAS_LIMIT, "within the limit");
    }
}

contract GasOfTheAcceptanceTest is Gas {
    function setUp() public override {
        super.setUp();
        jobId = offer(smallTerms());
        RoundRecord memory record = emptyRecord();
        record.checkpoint = 0;
        record.roster = new LeaseId[](1);
        record.cursors = new uint32[](1);
        prepared = abi.encodeCall(market.closeRound, (record, signByAll(verifiers, market.recordDigest(record))));
    }

    function test_Acceptance() public {
        assertTrue(measure(address(market), prepared, "acceptance") <= RECORD_GAS_LIMIT, "within the limit");
    }
}

contract GasOfEndingsTest is Gas {
    function setUp() public override {
        super.setUp();
        wait(MIN_HOLD);
        prepared = encodeSlash(lease);
    }

    function test_Slash() public {
        measure(address(court), prepared, "slash");
    }

    function test_Leave() public {
        vm.prank(WORKER);
        measure(address(market), abi.encodeCall(market.leaveSlot, (jobId, lease)), "leave a slot");
    }

    function test_Unbond() public {
        vm.prank(WORKER);
        measure(address(vault), abi.encodeCall(vault.unbond, (WORKER, 1)), "unbond");
    }
}

/// @notice `Pools` reads the job through `getJob`, whose gas grows with the slots. This is the largest job of a network.
contract GasOfTheLargestPoolTest is PoolFixture {
    // The cap of EIP-7825, less the transaction's own gas, and a reserve for 7 verifiers and 128 stages.
    uint256 private constant MOST_GAS = 2 ** 24 - 300_000;

    uint64 private _rejected;
    uint64 private _donatedTo;

    function setUp() public override {
        super.setUp();
        Terms memory terms = poolTerms();
        terms.stages = 1;
        terms.replicas = 512;
        terms.steps = 512;
        terms.stake = MIN_STAKE;
        terms.auctionPeriod = MAX_DURATION;

        _donatedTo = number = open(terms);
        _useEverySlot(0x10000);
        closeRound(lastRecord());
        donate(ACCEPTANCE_FEES);

        _rejected = number = open(terms);
        fill();
        postPoolJob();

        number = open(terms);
        _useEverySlot(0x20000);
        checkStall();
        wait(STALL);
    }

    function test_TheCodeOfThePoolsFitsOnARealChain() public view {
        assertTrue(address(pools).code.length <= 24_576, "the code of the pools");
    }

    function test_AStalledJobIsClosed() public {
        pools.checkStall{gas: MOST_GAS}(number);
        vm.snapshotValue("pools", "close a stalled job of 512 slots", vm.lastCallGas().used);
        assertEq(getJob().closesAt, clock(), "closed");
    }

    function test_ARejectedJobIsPostedAgain() public {
        vm.prank(ORGANIZER);
        pools.postJob{gas: MOST_GAS}(_rejected);
    }

    function test_ARefundThatReadsTheJob() public {
        vm.prank(FIRST);
        assertEq(pools.refund{gas: MOST_GAS}(_donatedTo), FIRST_PLEDGE, "refund");
    }

    /// @dev A slot costs the most gas if a worker of its own has left it, and its price still rises. One stays held.
    function _useEverySlot(uint160 firstWorker) private {
        startJob();
        for (uint16 slot = 0; slot < 512; ++slot) {
            join(address(firstWorker + slot));
            claim(address(firstWorker + slot), slot);
        }
        wait(MIN_HOLD);
        for (uint16 slot = 1; slot < 512; ++slot) leaveSlot(address(firstWorker + slot), LeaseId(slot, 1));
    }
}
